"""An unchanged script gets the stock result or a message, also if the cause of a difference appears after its first step."""

import pytest
import torch
from generated.runner import Schedule, compare
from local_job import LocalJob
from unchanged.case import IGNORED, Case

pytest.importorskip("pytorch_lightning")

BASELINE = """
import copy
class Gain(Module):
    def __init__(self):
        super().__init__()
        self.reference = copy.deepcopy(self.layers).requires_grad_(False)
    def loss(self, batch):
        gain = (self.layers(batch[0]) - self.reference(batch[0]))[:, 0]
        return torch.sigmoid(5 * (2 * batch[1] - 1) * (gain.mean().detach() - gain)).mean()
train(Gain())
"""
LATE_TERM = """
class Late(Module):
    def training_step(self, batch, index):
        torch.save(len(batch[0]), f"size-{self.global_step}.pt")
        return self.loss(batch) + (self.layers(batch[0]).mean(0).square().sum() if self.current_epoch > 0 else 0)
train(Late())
"""
SUMMED = """
Module.loss = lambda self, batch: nn.functional.cross_entropy(self.layers(batch[0]), batch[1], reduction="sum") / 8
train(Module(nn.BatchNorm1d(8)))
"""
INITIALIZED = """
Module.on_train_start = lambda self: [nn.init.normal_(own) for own in self.parameters()]
Module.train_dataloader = lambda self: DataLoader(dataset, 8, shuffle=True, num_workers={})
train()
"""
CHANGES = Schedule(2, ((2, "join"), (3, "kill"), (6, "resume")))


@pytest.mark.parametrize("lines", [BASELINE, SUMMED], ids=["a baseline that starts at 0", "a summed loss with running statistics"])
def test_trainers_that_take_turns_get_the_stock_state(lines):
    Case("lightning", lines, "warned", "stay whole", schedule=CHANGES).check()


def test_a_term_of_a_later_epoch_makes_the_trainers_take_turns():
    with LocalJob(Case("lightning", LATE_TERM).script(), 2, adapts=True) as job:
        job.finish()
        assert [torch.load(job.folder / f"size-{step}.pt") for step in (3, 10, 13)] == [4, 8, 8]
    assert any("has come to depend on how a batch is divided" in text for text in job.warnings)


@pytest.mark.parametrize("workers", [0, 1])
def test_weights_that_on_train_start_draws_are_the_stock_ones(workers):
    script = Case("lightning", INITIALIZED.format(workers)).script()
    outcome = compare(script, script, CHANGES, [], IGNORED, 1e-4, adapts=True)
    assert outcome.kind == "right", outcome


@pytest.mark.parametrize(
    ("layer", "generator", "count"), [("nn.Dropout()", None, 1), ("nn.Tanh()", None, 0), ("nn.Dropout()", "torch.Generator()", 0)]
)
def test_a_script_is_told_once_if_its_draws_would_have_changed_its_order(layer, generator, count):
    lines = f"Module.train_dataloader = lambda self: DataLoader(dataset, 8, shuffle=True, generator={generator})\ntrain(Module({layer}))"
    with LocalJob(Case("lightning", lines).script(), 2, adapts=True) as job:
        job.finish()
    assert sum("their order is not that of one process" in str(text) for _, text in job.notices) == count
