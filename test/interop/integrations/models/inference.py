"""`write FOLDER` creates models and data, and prints scikit-learn's metrics. `read FOLDER` checks the files that gradmesh wrote."""

import json
import os
import sys

import numpy as np
import onnx
import pandas as pd
from onnx import TensorProto, helper, numpy_helper
from scipy.special import expit, softmax
from sklearn import metrics

mode, folder = sys.argv[1:]
random = np.random.default_rng(1)
ROWS = 300
NAMES = np.array(["+1,5", "=cmd()", "@x", 'a"b', "cat", "never seen", "ü"])


def save(name, nodes, weights, x, batch="N"):
    kind = TensorProto.INT64 if x.dtype.kind == "i" else TensorProto.FLOAT
    graph = helper.make_graph(
        nodes,
        name,
        [helper.make_tensor_value_info("x", kind, [batch, *x.shape[1:]])],
        [helper.make_tensor_value_info("out", TensorProto.FLOAT, [batch, *[None] * (kind == TensorProto.INT64), weights.shape[1]])],
        [numpy_helper.from_array(weights, "w")],
    )
    # Training accepts no operator set this old.
    onnx.save(helper.make_model(graph, ir_version=7, opset_imports=[helper.make_opsetid("", 11)]), f"{folder}/{name}.onnx")


def linear(name, outputs, activation, batch="N"):
    x, weights = random.normal(size=(ROWS, 4)).astype("f4"), random.normal(size=(4, outputs)).astype("f4")
    save(name, [helper.make_node("MatMul", ["x", "w"], ["z"], "fc"), helper.make_node(activation, ["z"], ["out"])], weights, x, batch)
    scores = (x @ weights).astype("f8")
    return x, scores, scores + random.normal(size=scores.shape) * 2


def averages(y, predicted):
    def average(kind):
        return dict(
            zip(
                ["precision", "recall", "f1"],
                metrics.precision_recall_fscore_support(y, predicted, average=kind, zero_division=0)[:3],
                strict=True,
            )
        )

    columns = metrics.precision_recall_fscore_support(y, predicted, zero_division=0)
    classes = [dict(zip(["precision", "recall", "f1", "support"], map(float, row), strict=True)) for row in zip(*columns, strict=True)]
    return {
        "accuracy": metrics.accuracy_score(y, predicted),
        "classes": classes,
        "macro": average("macro"),
        "weighted": average("weighted"),
    }


def classification(y, probabilities):
    predicted = probabilities.argmax(1)
    report = {
        "loss": metrics.log_loss(y, probabilities),
        "confusion": metrics.confusion_matrix(y, predicted).tolist(),
        **averages(y, predicted),
    }
    if probabilities.shape[1] == 2:
        return {**report, "auc": metrics.roc_auc_score(y, probabilities[:, 1])}
    return {**report, "topK": {"k": 5, "accuracy": metrics.top_k_accuracy_score(y, probabilities, k=5)}}


expected = {}
x, class_scores, noisy = linear("classes", 7, "Softmax", batch=8)
labels = noisy.argmax(1)
pd.DataFrame({"features": list(x), "label": NAMES[labels]}).to_parquet(f"{folder}/classes.parquet")
expected["classes"] = classification(labels, softmax(class_scores, 1))

x, scores, noisy = linear("binary", 1, "Sigmoid")
# Repeated samples with different labels give tied scores.
x[100:200], scores[100:200] = x[:100], scores[:100]
y = (noisy[:, 0] > 0).astype("i8")
np.savez(f"{folder}/binary.npz", x=x, y=y)
expected["binary"] = classification(y, np.hstack([1 - expit(scores), expit(scores)]))

x, scores, noisy = linear("multilabel", 3, "Sigmoid")
y = (noisy > 0).astype("i8")
np.savez(f"{folder}/multilabel.npz", x=x, y=y)
expected["multilabel"] = {"loss": metrics.log_loss(y.ravel(), expit(scores).ravel()), **averages(y, scores > 0)}

x, scores, noisy = linear("regression", 2, "Identity")
y = noisy.astype("f4")
np.savez(f"{folder}/regression.npz", x=x, y=y)
expected["regression"] = {
    "loss": metrics.mean_squared_error(y, scores),
    "mae": metrics.mean_absolute_error(y, scores),
    "rmse": metrics.root_mean_squared_error(y, scores),
    "r2": metrics.r2_score(y, scores),
}

x, table, y = random.integers(0, 9, (ROWS, 6)), random.normal(size=(9, 9)).astype("f4"), random.integers(-1, 9, (ROWS, 6))
save("tokens", [helper.make_node("Gather", ["w", "x"], ["out"])], table, x)
np.savez(f"{folder}/tokens.npz", x=x, y=y)
expected["tokens"] = classification(y[y >= 0], softmax(table[x][y >= 0].astype("f8"), 1))
expected["tokens"]["perplexity"] = float(np.exp(expected["tokens"]["loss"]))

if mode == "write":
    print(json.dumps(expected), flush=True)
    os._exit(0)

probabilities, predicted = softmax(class_scores, 1), NAMES[class_scores.argmax(1)]
frames = {
    "parquet": pd.read_parquet(f"{folder}/out.parquet"),
    "jsonl": pd.read_json(f"{folder}/out.jsonl", lines=True, precise_float=True),
    "csv": pd.read_csv(f"{folder}/out.csv", converters={"scores": json.loads}),
}
for name, frame in frames.items():
    assert list(frame.columns) == ["id", "prediction", "scores"], name
    assert list(frame["id"]) == list(range(ROWS)), name
    assert list(frame["prediction"]) == ["'" * int(name == "csv" and text[0] in "+=@") + text for text in predicted], name
    np.testing.assert_allclose(np.stack(frame["scores"]), probabilities, atol=1e-6)
    assert (np.stack(frame["scores"]).astype("f4") == np.load(f"{folder}/out.npy")).all(), name
features = pd.read_parquet(f"{folder}/features.parquet")
assert list(features.columns) == ["id", "fc", "label"]
assert list(features["label"]) == list(NAMES[labels])
np.testing.assert_allclose(np.stack(features["fc"]), class_scores, atol=1e-5)
print("ok", flush=True)
# On a busy machine, the threads of pyarrow can abort the interpreter while it shuts down.
os._exit(0)
