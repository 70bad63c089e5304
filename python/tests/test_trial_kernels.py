# also runs in: unchanged
"""The check of a loss does not take the habits of a GPU's kernels for a coupling of samples. A CPU imitates them here."""

import pytest
from generated.runner import Schedule, compare
from local_job import LocalJob
from unchanged.case import IGNORED, Case, slow

pytest.importorskip("pytorch_lightning")

# The last bit of a layer's result depends on the size of the batch, and the gradient is sensitive to it.
ROUNDING = """
class Sensitive(nn.Module):
    def forward(self, values):
        values = values.float() * (1 + 2**-8 * (len(values) > 4))
        return values + torch.sin(50 * values) / 10
class Rounded(Module):
    def training_step(self, batch):
        return self.loss(batch) + {}
train(Rounded(Sensitive()), precision="bf16-mixed", max_epochs=1, limit_val_batches=0)
"""
# As in the package flash-attn, the operator has a `dropout_p` and no tags.
FLASH = """
@torch.library.custom_op("flash::_forward", mutates_args=())
def fused(values: torch.Tensor, dropout_p: float) -> torch.Tensor:
    return nn.functional.dropout(values, dropout_p).clone()
class Attention(torch.autograd.Function):
    forward = staticmethod(lambda context, values: fused(values, 0.5))
    backward = staticmethod(lambda context, gradient: fused(gradient, dropout_p=0.5))
layer = nn.Identity()
layer.forward = Attention.apply
train(Module(layer), max_epochs=1)
"""
LATE_NOISE = """
Module.on_train_epoch_start = lambda self: setattr(self.layers[1], "p", 0.5 * (self.current_epoch > 0))
train(Module(nn.Dropout()))
"""
LATE_WRITE = """
calls = torch.zeros(3)
Module.training_step = lambda self, batch: self.loss(batch) / (1 + (calls.add_(1) if self.global_step > 5 else calls).sum())
train()
"""


def warnings_of(lines):
    with LocalJob(Case("lightning", lines).script(), 2, adapts=True) as job:
        job.finish()
    return job.warnings


@pytest.mark.parametrize("lines", [ROUNDING.format(0), FLASH, LATE_NOISE], ids=["rounding", "fused dropout", "dropout that begins later"])
def test_all_trainers_keep_working(lines):
    assert warnings_of(lines) == []


def test_rounding_does_not_hide_a_coupling():
    assert "stay whole" in warnings_of(ROUNDING.format("self.layers(batch[0]).logsumexp(0).mean()"))[0]


@slow
def test_a_write_that_begins_after_the_first_check_stops_the_job():
    script = Case("lightning", LATE_WRITE).script()
    outcome = compare(script, script, Schedule(), ["calls changes while"], IGNORED, adapts=True)
    assert outcome.kind == "refused"
