"""Small generated scripts for faults that the seeded set is too short to meet."""

import pytest
from generated.cases import Case
from generated.runner import Schedule
from generated.source import Shape

SHARD, PIPELINE = Schedule(1, split="shard"), Schedule(1, split="pipeline")
CHURN = Schedule(1, ((2, "join"), (5, "kill"), (7, "resume")))
CASES = [
    ("right", Case(("backward-of-a-list", "growing-history"))),
    ("right", Case(("spectral-norm",), Shape(ranks=2), Schedule(1))),
    ("right", Case(("embedding-with-max-norm", "center-in-the-criterion", "mean-teacher"), Shape(ranks=2))),
    ("refused", Case(("stated-weight", "mean-teacher"))),
    ("refused", Case(("queue-in-a-buffer", "divided-validation"), Shape(ranks=2))),
    ("right", Case(("class-weights", "batch-of-its-own-class"), Shape(732, 24, 8))),
    ("refused", Case(("masked-mean", "mean-teacher"), Shape(1011, 20, 6), Schedule(has_unequal_shares=True))),
    ("right", Case(("accumulation",), Shape(count=24, ranks=3), Schedule(1))),
    ("right", Case(("padding", "transform-with-its-own-generator"), Shape(micro_batch_size=2), Schedule(1))),
    ("refused", Case(("embedding-with-max-norm", "divided-validation"))),
    ("right", Case(("fused-adam", "convolution-with-channels-last"), schedule=Schedule(1, ((4, "replace"),)))),
    ("warned", Case(("batch-norm", "gathered-negatives"))),
    ("right", Case(("update-by-hand", "zero-grad-before-backward"), schedule=Schedule(1))),
    ("right", Case(("own-generator", "break-before-a-step"), Shape(count=24), Schedule(1))),
    ("refused", Case(("validation-before-a-step",), Shape(count=25, ranks=3), Schedule(2, ((1, "kill"),)))),
    ("refused", Case(("mean-over-boxes",), Shape(2135, 24, 8, 2), Schedule(1))),
    ("refused", Case(("stated-weight", "mean-teacher", "endless-sampler"))),
    ("right", Case(("masked-mean", "stream-with-set-epoch"), Shape(2493, 12, 4), Schedule(2, ((3, "resume"), (4, "join"))))),
    ("refused", Case(("gradient-penalty",), Shape(ranks=2), SHARD)),
    ("refused", Case(("embedding-with-max-norm",), schedule=SHARD)),
    ("refused", Case(("buffer-that-counts-samples", "gathered-negatives"), Shape(count=24))),
    ("refused", Case(("sum", "term-of-later-epochs"))),
    ("right", Case(("noise-of-its-own-generator", "main-function"))),
    ("right", Case(("embedding-with-max-norm", "center-in-the-criterion", "group-added-later"), Shape(micro_batch_size=3), CHURN)),
    ("right", Case(("stream", "folds"), schedule=Schedule(1))),
    ("right", Case(("several-crops", "transform-with-its-own-generator"))),
    ("right", Case(("dice-of-each-sample",), Shape(131, 20, 6))),
    (
        "right",
        Case(("squared-error", "epochs-counted-from-one"), Shape(272, 20, 6), Schedule(1, ((5, "replace"), (8, "join")), "pipeline")),
    ),
    ("right", Case(("shuffled", "persistent-worker", "folds"), schedule=Schedule(1))),
    ("refused", Case(("weight-penalty",), schedule=PIPELINE)),
    ("right", Case(("persistent-worker", "transform-with-its-own-generator"))),
    ("right", Case(("own-generator", "break-after-a-step"), schedule=Schedule(1, ((2, "resume"),)))),
    ("right", Case(("reentrant-checkpointing", "extra-state"), schedule=Schedule(1, ((5, "resume"),), "pipeline"))),
    ("refused", Case(("backward-to-inputs",), schedule=PIPELINE)),
    ("refused", Case(("features-from-a-hook",), Shape(micro_batch_size=3), PIPELINE)),
    ("refused", Case(("view-of-a-weight",), schedule=PIPELINE)),
    ("refused", Case(("assigned-gradients",), schedule=SHARD)),
    ("refused", Case(("rebound-weights",), schedule=SHARD)),
]


@pytest.mark.parametrize(("kind", "case"), CASES, ids=["+".join(case.names) for _, case in CASES])
def test_the_job_is_right_or_names_the_cause(kind, case):
    outcome = case.run()
    assert outcome.kind == kind, outcome.detail
