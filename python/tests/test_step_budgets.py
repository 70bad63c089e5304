"""What a steady step of a model with 300 tensors costs the host, beyond the same step in one process without gradmesh.

A budget has less room than one call or operator for each tensor. `npm run bench -- script` measures the times.
"""

import sys
from collections import Counter

import pytest
import receiver
import torch
from local_job import train
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import DataLoader

import gradmesh

TENSORS = 300
# The checks of the first steps have ended by then, and those at powers of two are not due.
WARM_UP_STEPS = 9
SAMPLES = [{"x": row} for row in torch.rand(4 * (WARM_UP_STEPS + 3), 4, generator=torch.Generator().manual_seed(0))]


class Costs(TorchDispatchMode):
    """Counts the calls of Python functions in one step, and in the next one the operators that a GPU would launch kernels for."""

    def __init__(self, optimizer):
        super().__init__()
        self.counts = {"calls": Counter(), "operators": Counter()}
        self._steps = 0
        optimizer.register_step_post_hook(self._after_step)

    def __torch_dispatch__(self, operator, _types, args=(), kwargs=None):
        self.counts["operators"][str(operator)] += not operator.is_view
        return operator(*args, **(kwargs or {}))

    def _on_event(self, frame, event, _argument):
        if event == "call":
            self.counts["calls"][f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"] += 1

    def _after_step(self, *_):
        self._steps += 1
        if self._steps == WARM_UP_STEPS:
            sys.setprofile(self._on_event)
        elif self._steps == WARM_UP_STEPS + 1:
            sys.setprofile(None)
            self.__enter__()
        elif self._steps == WARM_UP_STEPS + 2:
            self.__exit__(None, None, None)


class Deep(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(*(nn.Linear(4, 4) for _ in range(TENSORS // 2)))

    def forward(self, x):
        return {"loss": self.layers(x).square().mean()}


def loop(model, optimizer, is_attached, micro_batch_size=4):
    loader = DataLoader(SAMPLES, 4)
    plain_steps = ([{"x": part} for part in batch["x"].split(micro_batch_size)] for batch in loader)
    job = gradmesh.attach(model, optimizer) if is_attached else None
    for _ in job.epochs(1) if job else [0]:
        for step in job.steps(loader, micro_batch_size) if job else plain_steps:
            for batch in step:
                model(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()


def accumulating_loop(model, optimizer, is_attached):
    """The plain loop has an addition for each gradient, which the job does without."""
    loop(model, optimizer, is_attached, micro_batch_size=2)


def hugging_face(model, optimizer, is_attached):
    transformers = pytest.importorskip("transformers")
    from gradmesh.hf import Trainer

    settings = {"num_train_epochs": 1, "per_device_train_batch_size": 4, "save_strategy": "no", "use_cpu": True, "disable_tqdm": True}
    kind = Trainer if is_attached else transformers.Trainer
    kind(model, transformers.TrainingArguments("out", **settings), train_dataset=SAMPLES, optimizers=(optimizer, None)).train()


def lightning(model, optimizer, is_attached):
    library = pytest.importorskip("pytorch_lightning")
    from gradmesh.lightning import Strategy

    class Module(library.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            loss = self.model(**batch)["loss"]
            self.log("loss", loss)
            return loss

        def configure_optimizers(self):
            return optimizer

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = library.Trainer(accelerator="cpu", strategy=Strategy("cpu") if is_attached else "auto", max_epochs=1, **quiet)
    trainer.fit(Module(), DataLoader(SAMPLES, 4))


def costs_of(program, is_attached):
    model = Deep()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    # A variable that changes would travel with the job's state.
    optimizer.costs = Costs(optimizer)
    program(model, optimizer, is_attached)
    return optimizer.costs.counts


@pytest.mark.parametrize(
    ("program", "trainers", "buckets", "calls", "operators"),
    [
        (loop, 1, 1, 800, 30),
        (accumulating_loop, 1, 1, 1090, 40 - TENSORS),
        (loop, 2, 1, 880, 40),
        (loop, 2, 8, 1900, 90),
        (hugging_face, 2, 1, 1120, 40),
        (lightning, 2, 1, 1200, 55),
    ],
)
def test_a_steady_step_keeps_to_its_budget(monkeypatch, tmp_path, program, trainers, buckets, calls, operators):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(receiver.BUCKETS, "count", buckets)
    plain = costs_of(program, is_attached=False)
    attached, _ = train(lambda: costs_of(program, is_attached=True), trainers)
    for kind, budget in {"calls": calls, "operators": operators}.items():
        assert plain[kind].total() > TENSORS
        added = attached[kind].total() - plain[kind].total()
        assert added <= budget, f"the most frequent of the added {kind} are {(attached[kind] - plain[kind]).most_common(10)}"
