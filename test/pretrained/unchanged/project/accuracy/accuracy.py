"""`evaluate.load("accuracy")` finds this before it asks the Hub, which the test's hosts cannot reach."""

import datasets
import evaluate


class Accuracy(evaluate.Metric):
    def _info(self):
        features = datasets.Features(dict.fromkeys(("predictions", "references"), datasets.Value("int32")))
        return evaluate.MetricInfo(description="", citation="", features=features)

    def _compute(self, predictions, references):
        return {"accuracy": sum(given == right for given, right in zip(predictions, references, strict=True)) / len(references)}
