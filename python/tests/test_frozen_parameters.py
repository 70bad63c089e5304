"""A parameter that a hook changes without an optimizer is state like any other, and what cannot work is refused in the first steps."""

import pytest
import torch
from generated.runner import Schedule
from local_job import LocalJob, ScriptError, train, train_through_churn
from problems import assert_same
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from unchanged.case import RESUMED, Case

import gradmesh

pytest.importorskip("transformers.trainer")
pytest.importorskip("pytorch_lightning")

# The loss uses the average, so a wrong one also shows in the trained weights.
TAUGHT = """
import copy

class Taught(Module):
    def __init__(self):
        super().__init__()
        self.average = copy.deepcopy(self.layers).requires_grad_(False)

    def loss(self, batch):
        return super().loss(batch) + (self.layers(batch[0]) - self.average(batch[0])).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.layers.parameters(), 0.2, momentum=0.5)

    def update(self, *_, share=0.2):
        for average, parameter in zip(self.average.parameters(), self.layers.parameters(), strict=True):
            average.data.lerp_(parameter.data, share)

"""
HOOKS = {
    "after a batch": "Taught.on_train_batch_end = Taught.update",
    "before a batch": "Taught.on_train_batch_start = lambda self, *_: self.update()",
    "a copy before each epoch": "Taught.on_train_epoch_start = lambda self: self.update(share=1.0)",
    "a new module after each epoch": "Taught.on_train_epoch_end = lambda self: setattr(self, 'average', copy.deepcopy(self.layers))",
}


@pytest.mark.parametrize("hook", HOOKS)
def test_an_average_inside_a_lightning_module_survives_joins_and_a_resume(hook):
    Case("lightning", f"{TAUGHT}{HOOKS[hook]}\ntrain(Taught())", schedule=RESUMED).check()


def test_an_average_inside_the_trainers_model_survives_joins_and_a_resume():
    lines = """
        class Update(TrainerCallback):
            def on_step_end(self, args, state, control, model, **_):
                model.transformer.wpe.weight.data.lerp_(model.transformer.wte.weight.data[:8], 0.3)

        model = create(data=classes).model
        model.transformer.wpe.requires_grad_(False)
        train(data=classes, model=model, callbacks=[Update()])
    """
    Case("hf", lines, schedule=RESUMED).check()


def test_a_change_inside_training_step_is_refused_in_the_first_steps():
    lines = TAUGHT + "Taught.on_before_batch_transfer = lambda self, batch, _: self.update() or batch\ntrain(Taught(), limit_val_batches=0)"
    refusal = pytest.raises(ScriptError, match=r"changes 'average\.0\.weight'.* such as on_train_batch_start")
    with LocalJob(Case("lightning", lines).script(), 2, adapts=True) as job, refusal:
        job.run(2)


def test_a_module_that_is_added_during_training_stops_the_job():
    lines = "import copy\nModule.on_train_epoch_end = lambda self: setattr(self, 'teacher', copy.deepcopy(self.layers))\ntrain()"
    Case("lightning", lines, "refused", r"adds 'teacher\.0\.weight'", schedule=Schedule()).check()


def averaging(base_rows=4, share=1e-4, on_step=lambda: None):
    torch.manual_seed(0)
    model = nn.ModuleDict({"head": nn.Linear(4, 2), "average": nn.Linear(4, 2), "base": nn.Embedding(base_rows, 4)})
    model.average.requires_grad_(False).load_state_dict(model.head.state_dict())
    model.base.requires_grad_(False)
    optimizer = torch.optim.SGD(model.head.parameters(), 0.1)
    loader = DataLoader(TensorDataset(torch.arange(320) % 4), 8)
    job = gradmesh.attach(model, optimizer)
    for _ in job.epochs(1):
        for step in job.steps(loader):
            for (rows,) in step:
                model.head(model.base(rows)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            model.average.weight.data.lerp_(model.head.weight.data, share)
            on_step()
    return {"change": (model.average.weight.double() - model.head.weight.double()).detach()}


def test_the_smallest_changes_reach_a_trainer_that_joins():
    with LocalJob(lambda: averaging(share=1e-5)) as job:
        job.run(1).join()
        assert job.run(1).have_equal_states()
    result, warnings = train_through_churn(lambda: averaging(share=0.1))
    assert_same(result, averaging(share=0.1))
    assert warnings == []


def test_an_unchanged_base_is_neither_saved_nor_read_in_each_step(monkeypatch):
    from gradmesh_engine.script.state import frozen_parameters

    reads, counts = [], []
    for name in ("absolute_sum", "_sample_of"):
        read = getattr(frozen_parameters, name)
        monkeypatch.setattr(frozen_parameters, name, lambda tensor, read=read: reads.append(len(tensor)) or read(tensor))

    def script():
        averaging(2**18, on_step=lambda: counts.append(reads.count(2**18)))
        return counts

    with LocalJob(script) as job:
        assert len(job.run(2).checkpoint()["optimizer"]) < 2**18
        counts = job.finish()
    assert counts[16] == counts[30] > 0


def test_a_split_model_is_refused_in_the_first_steps():
    def script():
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4).requires_grad_(False))
        optimizer = torch.optim.SGD(model[0].parameters(), 0.1)
        job = gradmesh.attach(model, optimizer)
        for _ in job.epochs(1):
            for step in job.steps(DataLoader(TensorDataset(torch.ones(80, 4)), 8)):
                for (inputs,) in step:
                    model(inputs).mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                model[1].weight.mul_(0.9)

    with LocalJob(script, split={"split": "shard", "count": 2}) as job, pytest.raises(ScriptError, match=r"'1\.weight'.* split model"):
        job.run(2)


FINE_TUNING = """
from pytorch_lightning.callbacks import BackboneFinetuning, GradientAccumulationScheduler

class Tuned(Module):
    backbone = property(lambda self: self.layers[0])

    def configure_optimizers(self):
        return torch.optim.SGD(self.layers[2].parameters(), 0.2, momentum=0.5)

"""


def test_a_callback_may_give_the_backbone_to_the_optimizer():
    Case("lightning", FINE_TUNING + "train(Tuned(), callbacks=[BackboneFinetuning(1)])", schedule=RESUMED).check()


@pytest.mark.parametrize(
    ("callback", "settings"), [("GradientAccumulationScheduler({2: 2})", {}), ("BackboneFinetuning(2)", {"volatile": True})]
)
def test_a_schedule_that_cannot_work_is_refused_before_the_first_step(callback, settings):
    script = Case("lightning", f"{FINE_TUNING}train(Tuned(), callbacks=[{callback}])").script()
    with pytest.raises(ScriptError, match=callback.partition("(")[0]), LocalJob(script, adapts=True, **settings):
        pass


def test_a_schedule_beyond_the_last_epoch_is_accepted():
    script = Case("lightning", FINE_TUNING + "train(max_epochs=1, callbacks=[GradientAccumulationScheduler({1: 2})])").script()
    assert train(script, adapts=True)[1] == []
