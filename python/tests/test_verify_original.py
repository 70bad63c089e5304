"""`mesh verify --original` names the first difference between a port and its stock form."""

import json

import pytest
from generated.cases import Case
from generated.runner import run_in_fork
from generated.source import Shape
from local_job import LocalJob

from gradmesh_engine.verify import FOLDER_VARIABLE, original


@pytest.fixture
def compare(tmp_path, monkeypatch):
    def run(names, right="", wrong="", steps=12):
        case = Case(tuple(names.split("+")), Shape(micro_batch_size=3))
        port, stock = (case.script(is_port).replace("self.last(h)", "self.last(F.dropout(h, 0.2))") for is_port in (True, False))
        assert right in port
        (tmp_path / "plan.json").write_text(json.dumps({"role": "port", "steps": steps, "trainers": 1}))
        (tmp_path / "original.py").write_text(stock)
        monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path))
        with LocalJob(port.replace(right, wrong)) as job:
            job.finish()
        program = f"from {original.__name__} import *\nOriginalComparison(Path({str(tmp_path)!r})).run('../original.py', [])"
        assert run_in_fork(program, tmp_path / "stock") is None
        return json.loads((tmp_path / "original.json").read_text())

    return run


@pytest.mark.parametrize("names", ["adamw+own-generator+averaged-copy+milestones+scaler", "two-optimizers+checkpointing+clip-norm"])
def test_a_right_port_agrees_despite_dropout_and_micro_batches(compare, names):
    assert compare(names) == {"difference": None, "steps": 12, "notCompared": None, "device": "CPU"}


@pytest.mark.parametrize(
    ("names", "right", "wrong", "step", "subject", "cause"),
    [
        ("adamw+shuffled", "loss.backward()", "(loss / 3).backward()", 1, "the gradient", "their scale"),
        ("adamw", "model = Net()", "Net(); model = Net()", 1, "the parameter first.weight", "other weights"),
        ("rate-from-the-step", "step.number", "step.index", 5, "param_groups[0].lr", "schedules"),
        ("own-generator", "shuffle=True", "shuffle=False", 1, "the gradient", "other inputs"),
        ("averaged-copy", "0.3)", "0.1)", 2, "average.first.weight", "update it"),
        ("weights-shrunk-before-the-epoch", "0.8", "1 if epoch else 0.8", 5, "last.weight", "between two steps"),
        ("own-optimizer", "[-2:]", "[-1:]", 3, "the updated parameter", "other rules"),
        ("adamw", "epochs(EPOCHS)", "epochs(2)", 8, "the port", "other limits"),
        ("break-after-an-epoch", "epoch == 1", "epoch == 2", 8, "the port", "other limits"),
    ],
)
def test_a_mistake_is_named(compare, names, right, wrong, step, subject, cause):
    difference = compare(names, right, wrong)["difference"]
    assert difference["step"] == step and subject in difference["object"] and cause in difference["cause"]


@pytest.mark.parametrize(
    ("names", "right", "wrong", "reason"),
    [
        ("shuffled", "", "", "from step 5 on, because other random draws change the original's order"),
        ("adamw", "model(x)", "model(x + torch.randn_like(x))", "from step 1 on, because the inner loop draws"),
        ("adamw", "X[i]", "X[i] + random.random()", "from step 1 on, because the loader draws"),
    ],
)
def test_random_draws_are_named_instead_of_a_difference(compare, names, right, wrong, reason):
    report = compare(names, right, wrong)
    assert report["difference"] is None and reason in report["notCompared"]
