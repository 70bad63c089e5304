"""A resumed script learns which of its hyperparameters the checkpoint has replaced, and can apply them."""

import time
from functools import partial

import pytest
import torch
from local_job import LocalJob, ScriptError
from torch.optim import lr_scheduler as schedulers
from torch.utils.data import DataLoader

import gradmesh

STEPS, SAVED = 12, 5
OLD = dict(lr=0.1, weight_decay=0.0, length=12, decay=0.9, amsgrad=False)
SCHEDULERS = {
    "none": lambda optimizer, lr, length: None,
    "lambda": lambda optimizer, lr, length: schedulers.LambdaLR(optimizer, lambda step: step / 12),
    "cosine": lambda optimizer, lr, length: schedulers.CosineAnnealingLR(optimizer, length, eta_min=0.001),
    "milestones": lambda optimizer, lr, length: schedulers.MultiStepLR(optimizer, [length // 4]),
    "cycle": lambda optimizer, lr, length: schedulers.OneCycleLR(optimizer, lr, total_steps=length),
    "sequence": lambda optimizer, lr, length: schedulers.SequentialLR(
        optimizer, [schedulers.LinearLR(optimizer, total_iters=2), schedulers.CosineAnnealingLR(optimizer, length)], [2]
    ),
    "chain": lambda optimizer, lr, length: schedulers.ChainedScheduler(
        [schedulers.ExponentialLR(optimizer, 0.9), schedulers.StepLR(optimizer, length // 4)]
    ),
    "plateau": lambda optimizer, lr, length: schedulers.ReduceLROnPlateau(optimizer, factor=0.5, patience=0),
}


class Setup:
    def __init__(self, kind, **edits):
        given = OLD | edits
        torch.manual_seed(0)
        self.model, self.data = torch.nn.Linear(3, 2), torch.randn(4, 3)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), **{name: given[name] for name in ("lr", "weight_decay", "amsgrad")})
        self.scheduler = SCHEDULERS[kind](self.optimizer, given["lr"], given["length"])
        self.average = {"decay": given["decay"], "value": 0.0, "started": time.time()}

    def update(self):
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.average["value"] = self.average["decay"] * self.average["value"] + 1
        if self.scheduler is not None:
            self.scheduler.step(*[1.0] * isinstance(self.scheduler, schedulers.ReduceLROnPlateau))

    def train(self, steps):
        for _ in range(steps):
            self.model(self.data).square().mean().backward()
            self.update()
        return self

    def result(self):
        return self.model.state_dict(), self.average["value"], self.optimizer.param_groups[0]["lr"]


def script(kind, stages=(3,), **edits):
    own = Setup(kind, **edits)
    job = gradmesh.attach(own.model, own.optimizer, own.average, *filter(None, [own.scheduler]), check=False)
    for epochs in stages:
        for _ in job.epochs(epochs):
            for step in job.steps(DataLoader(own.data.repeat(4, 1), 4)):
                for batch in step:
                    own.model(batch).square().mean().backward()
                own.update()
    return own.result()


def edited_loop(kind, **edits):
    """Plain PyTorch: the new settings and their schedule, with the weights and the moments that the old ones have reached."""
    old, new = Setup(kind).train(SAVED), Setup(kind, **edits).train(SAVED)
    new.model.load_state_dict(old.model.state_dict())
    new.optimizer.load_state_dict(new.optimizer.state_dict() | {"state": old.optimizer.state_dict()["state"]})
    new.average["value"] = old.average["value"]
    if kind == "plateau":
        new.optimizer.param_groups[0]["lr"] = edits["lr"]
    return new.train(STEPS - SAVED).result()


def saved_by(job):
    """Returns the arguments of a job that resumes from here."""
    recorded = job.trainers[0].description["hyperparameters"]
    resumed = {"job": f"after {job.step}", "stage": job.settings.get("stage", 1), "hyperparameters": recorded}
    return {"checkpoint": job.checkpoint(), "resumed": resumed}


def first_run(kind):
    with LocalJob(partial(script, kind)) as job:
        return saved_by(job.run(SAVED))


EDITS = [
    *((kind, {"lr": 0.01}) for kind in SCHEDULERS),
    *((kind, {"length": 30}) for kind in ("cosine", "milestones", "cycle", "sequence")),
    ("cosine", {"weight_decay": 0.5, "decay": 0.5}),
]


@pytest.mark.parametrize(("kind", "edits"), EDITS, ids=str)
def test_the_option_applies_an_edit_once_also_if_trainers_join(kind, edits):
    with LocalJob(partial(script, kind, **edits), **first_run(kind), newHyperparameters=True) as job:
        job.run(2).join()
        assert job.run(1).have_equal_states()
        job.kill()
        saved = saved_by(job.run(1))
        assert job.warnings == []
    with LocalJob(partial(script, kind, **edits), **saved) as job:
        torch.testing.assert_close(job.finish(), edited_loop(kind, **edits))
        assert job.warnings == []


def test_without_the_option_each_job_warns_once_and_keeps_the_saved_values():
    saved = first_run("cosine")
    for _ in range(2):
        with LocalJob(partial(script, "cosine", lr=0.01, length=30, decay=0.5), 2, **saved) as job:
            saved = saved_by(job.run(1))
            torch.testing.assert_close(job.finish(), Setup("cosine").train(STEPS).result())
            (warning,) = job.warnings
        assert warning.split("; ")[0].split(", ") == [
            "lr of AdamW is 0.1 in the checkpoint and 0.01 in the script",
            "decay of dict is 0.9 in the checkpoint and 0.5 in the script",
            "T_max of CosineAnnealingLR is 12 in the checkpoint and 30 in the script",
        ]


@pytest.mark.parametrize("kind", ["none", "cycle", "sequence"])
def test_a_checkpoint_without_a_record_shows_an_edited_rate_too(kind):
    saved = first_run(kind)
    del saved["resumed"]["hyperparameters"]
    with LocalJob(partial(script, kind), **saved) as job:
        assert job.warnings == []
    with LocalJob(partial(script, kind, lr=0.01), **saved, newHyperparameters=True) as job:
        torch.testing.assert_close(job.finish(), edited_loop(kind, lr=0.01))


def test_an_edit_reaches_an_optimizer_that_an_earlier_stage_has_used():
    with LocalJob(partial(script, "chain", (1, 2))) as job:
        job.finish_stage()
        saved = saved_by(job.run(1))
    with LocalJob(partial(script, "chain", (1, 2), lr=0.01), **saved, newHyperparameters=True) as job:
        torch.testing.assert_close(job.finish(), edited_loop("chain", lr=0.01))


def test_a_setting_that_needs_more_state_is_refused():
    job = LocalJob(partial(script, "none", amsgrad=True), **first_run("none"), newHyperparameters=True)
    with pytest.raises(ScriptError, match=r"amsgrad of AdamW is False .* start a new run"), job:
        pass


DECAYING = """
import sys, time, numpy, torch, gradmesh
torch.manual_seed(0)
model, data = torch.nn.Linear(3, 2), torch.randn(8, 3)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
epochs, lr = int(sys.argv[1]), float(sys.argv[2])
deadline, best = time.time() + 60.5, numpy.float64(9)
job = gradmesh.attach(model, optimizer, check=False)
for epoch in job.epochs(epochs):
    optimizer.param_groups[0]["lr"] = lr
    for step in job.steps(torch.utils.data.DataLoader(data, 4)):
        for batch in step:
            model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    lr *= 0.9
    deadline, best = deadline + 1, best - 1
torch.save(model.state_dict(), "weights.pt")
"""


STARTS = """
import sys, time, torch, gradmesh
model = torch.nn.Linear(3, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
given = dict(argument.split("=") for argument in sys.argv[1:])
phase, stages = given.get("phase", "warm"), given.get("stages", "first,second").split(",")
limit = float(given["limit"]) if "limit" in given else None
latest = f"run-{time.time_ns()}"
state = {"loss": given.get("loss", "square"), "noise": float(given.get("noise", 1)), "name": latest}
job = gradmesh.attach(model, optimizer, state, check=False)
for epoch in job.epochs(3):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(8, 3), 4)):
        for batch in step:
            getattr(model(batch), state["loss"])().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    phase, stages, limit, latest = phase + "er", stages[1:], (limit or 8) / 2, latest + "+"
    state["noise"] /= 2
torch.save([state, latest], "result.pt")
"""


@pytest.fixture(scope="module")
def started():
    with LocalJob(STARTS, scriptArgs=[]) as job:
        return saved_by(job.run(3)) | {"newHyperparameters": True}


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        ("phase=cold", "phase = 'cold' instead of another value, .* with 'warmer'"),
        ("stages=third", r"stages = \['third'\] instead of another value, .* with \['second'\]"),
        ("limit=2", "limit = 2 instead of None, .* with 4"),
        ("noise=3", r"dict\['noise'\] = 3 instead of 1, .* with 0.5"),
    ],
)
def test_no_restored_value_replaces_a_changed_argument(started, argument, message):
    with pytest.raises(ScriptError, match=message), LocalJob(STARTS, scriptArgs=[argument], **started):
        pass


def test_a_changed_string_of_an_attached_object_applies_and_the_name_of_the_run_stays(started):
    assert not {"warm", "square"} & {text.strip("'") for text in started["resumed"]["hyperparameters"].values()}
    begun = time.time_ns()
    with LocalJob(STARTS, scriptArgs=["loss=abs"], **started) as job:
        job.finish()
        state, latest = torch.load(job.folder / "result.pt")
    assert (state["loss"], state["noise"], latest) == ("abs", 1 / 8, state["name"] + "+++")
    assert int(state["name"].removeprefix("run-")) < begun


HOOKS = {
    "transformers": """
import sys, torch, transformers, gradmesh.hf
class Cooling(transformers.TrainerCallback):
    def __init__(self):
        self.heat, self.table = float(sys.argv[1]), {"factor": float(sys.argv[2]), "calls": 0}
    def on_step_end(self, *_, **__):
        self.heat *= self.table["factor"]
        self.table["calls"] += 1
class Own(gradmesh.hf.Trainer):
    def compute_loss(self, model, inputs, **_):
        return model(inputs["input"]).square().mean()
arguments = transformers.TrainingArguments("out", max_steps=int(sys.argv[3]), use_cpu=True, save_strategy="no", disable_tqdm=True)
Own(torch.nn.Linear(1, 1), arguments, train_dataset=[{"input": x} for x in torch.ones(56, 1)], callbacks=[Cooling()]).train()
""",
    "pytorch_lightning": """
import sys, torch, pytorch_lightning as lightning, gradmesh.lightning
class Cooling(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.heat, self.table = float(sys.argv[1]), {"factor": float(sys.argv[2]), "calls": 0}
    def training_step(self, batch):
        return self.heat * self.layer(batch).square().mean()
    def on_train_batch_end(self, *_):
        self.heat *= self.table["factor"]
        self.table["calls"] += 1
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)
trainer = lightning.Trainer(max_steps=int(sys.argv[3]), strategy=gradmesh.lightning.Strategy(), accelerator="cpu", logger=False)
trainer.fit(Cooling(), torch.utils.data.DataLoader(torch.ones(56, 1), 8))
""",
}


@pytest.mark.parametrize("framework", HOOKS)
def test_the_restored_state_of_a_hook_never_replaces_a_changed_argument(framework):
    pytest.importorskip(framework)
    with LocalJob(HOOKS[framework], scriptArgs=["1", "0.5", "4"]) as job:
        saved = saved_by(job.run(2)) | {"newHyperparameters": True}
    for arguments, message in ((["2", "0.5", "4"], r"Cooling.heat = 2 instead of 1,"), (["1", "0.9", "4"], r"\['factor'\] = 0.9 instead")):
        with pytest.raises(ScriptError, match=message), LocalJob(HOOKS[framework], scriptArgs=arguments, **saved):
            pass
    with LocalJob(HOOKS[framework], scriptArgs=["1", "0.5", "5"], **saved) as job:
        job.finish()
        assert job.warnings == []


def test_a_restored_variable_never_replaces_a_changed_argument(tmp_path, monkeypatch):
    with LocalJob(DECAYING, scriptArgs=["3", "0.1"]) as job:
        saved = saved_by(job.run(3))
    changed = dict(scriptArgs=["4", "0.001"], newHyperparameters=True, **saved)
    with (
        pytest.raises(ScriptError, match=r"lr = 0.001 instead of 0.1, .* with 0.09; .* --accept-differences"),
        LocalJob(DECAYING, **changed),
    ):
        pass
    with LocalJob(DECAYING, acceptDifferences=True, **changed) as job:
        (warning,) = job.run(1).warnings
        assert "lr = 0.001 instead of 0.1" in warning

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["train.py", "4", "0.1"])
    exec(DECAYING, {"__name__": "__main__"})
    plain = torch.load("weights.pt")
    # An earlier release has recorded no variables.
    recorded = {label: text for label, text in saved["resumed"]["hyperparameters"].items() if label.startswith("SGD.")}
    earlier = saved | {"resumed": saved["resumed"] | {"hyperparameters": recorded}}
    for run in (saved, earlier):
        with LocalJob(DECAYING, scriptArgs=["4", "0.1"], newHyperparameters=True, **run) as job:
            job.finish()
            torch.testing.assert_close(torch.load(job.folder / "weights.pt"), plain)
            assert job.warnings == []
