"""Combines what the micro-batches of all trainers have done to the buffers. Only running averages are averaged."""

import itertools
from collections.abc import Callable, Sequence
from typing import Literal

import torch

from ...devices.transfers import Transfers
from ...errors import examples
from ...model.live_buffers import LiveBuffers
from ...wording import ranks_flag

# How a batch's change of a buffer follows from those of its parts: it is their mean, their sum, the same as each, or none of these.
Rule = Literal["mean", "sum", "same", "other"]


def find_rules(
    buffers: LiveBuffers, before: torch.Tensor, after: Sequence[torch.Tensor], share: float, tolerance: float
) -> dict[str, Rule]:
    """Returns the rules of the buffers that a batch and its two parts have changed. The first part has `share` of the samples."""
    rules: dict[str, Rule] = {}
    for slot in buffers.slots:
        start = slot.view(before).double()
        whole, first, second = (slot.view(values) - start for values in after)
        if slot.name in buffers.statistics or not (whole.any() or first.any() or second.any()):
            continue
        candidates: dict[Rule, torch.Tensor] = {}
        bound = 0.0
        if torch.equal(first, second):
            candidates["same"] = first
        if slot.tensor.is_floating_point():
            candidates = {"mean": share * first + (1 - share) * second}
            bound = float(tolerance * whole.norm() + 2 * torch.finfo(slot.tensor.dtype).eps * start.norm())
        # Changes of different elements add up for a maximum too.
        if (first * second).any():
            candidates["sum"] = first + second
        fitting = [rule for rule, change in candidates.items() if (change - whole).norm() <= bound]
        rules[slot.name] = fitting[0] if len(fitting) == 1 else "other"
    return rules


def unmerged_warning(names: list[str]) -> str:
    return (
        f"the changes of the buffer {examples(names)} in the parts of a batch cannot be combined into those of the whole; update it "
        f"from job.all_gather(), or pass {ranks_flag()} for the behaviour of DistributedDataParallel"
    )


def unshared_warning(names: list[str]) -> str:
    return (
        f"the buffer {examples(names)} has changed, but the trainers do not share it, because it began with uninitialized or infinite "
        "values; give it ordinary values when you create it"
    )


class BufferMerge:
    """A buffer without a rule gets the changes of the trainer that has the step's first sample, as it would get those of DDP's rank 0.

    The trainers add up their `contribution`. Whether that sum is divided by the step's weight does not depend on the rules, which a trainer
    without samples may not know.

    Args:
        averages_all: Whether all buffers are treated like the statistics of batch normalization.

    Attributes:
        has_ranks: Whether only one trainer changes the buffers.
        on_unmerged: Gets the names of buffers whose values may not be those of an undivided batch.
        change_per_sample: What one trial has shown, for a script that gathers rows and so gets no rules.
        transfers: If it is set, `on_unmerged` is called a step later, so that nothing waits for the GPU.
    """

    def __init__(self, buffers: LiveBuffers, averages_all: bool) -> None:
        self.averages_all = averages_all
        self.has_ranks = False
        self.on_unmerged: Callable[[list[str]], None] = lambda _names: None
        self.change_per_sample: torch.Tensor | None = None
        self.transfers: Transfers | None = None
        # The buffers that the latest step has checked, and whether each is unmerged.
        self._checked: tuple[list[str], torch.Tensor] | None = None
        self._buffers = buffers
        self._slots = [] if averages_all else [slot for slot in buffers.slots if slot.name not in buffers.statistics]
        self._reported: set[str] = set()
        self._before = self._after = self.contribution = torch.empty(0, device=buffers.device)
        self._continues = False
        self.plan({}, 1, is_first=True)

    @property
    def has_rules(self) -> bool:
        """Whether any buffer is more than an average by the weights of the loss."""
        return bool(self._slots) and not self.has_ranks

    def begin_step(self, continues: bool, values: torch.Tensor) -> None:
        """`values` has the buffers in float32. With `continues`, the previous pass counts as that of another trainer."""
        self._continues = continues
        self._before = values if values.dtype == self._buffers.dtype else self._buffers.values()
        self.plan({}, 0, is_first=False)

    def plan(self, rules: dict[str, Rule], share: float, is_first: bool, samples: int = 0) -> None:
        """Says which `share` of the step's samples this trainer has, and whether the first is among them."""
        self._rules, self._share, self._is_first = rules, share, is_first
        self._micro_batches = 0
        self._samples = samples
        self._means: dict[str, torch.Tensor] = {}

    def end_micro_batch(self, share: float) -> None:
        """A running average moves once in a step, so each micro-batch starts from the same values. It has `share` of this trainer's."""
        self._micro_batches += 1
        slots = [slot for slot in self._slots if self._rules.get(slot.name) in ("mean", "same")]
        if not slots or share == 1:
            return
        values = self._buffers.values()
        for slot in slots:
            self._means[slot.name] = share * (slot.view(values) - slot.view(self._before)) + self._means.get(slot.name, 0)
            slot.view(values).copy_(slot.view(self._before))
        self._buffers.load(values)

    def finish_step(self, weight: float) -> None:
        """Computes the `contribution` of samples with this weight, and gives the buffers their committed values again."""
        if not self._buffers.slots:
            return
        self._after = self._buffers.values()
        for slot in self._slots:
            if slot.name in self._means:
                slot.view(self._after).add_(self._means[slot.name])
        self.contribution = self._weighted_changes(weight) + (self.contribution if self._continues else 0)
        self.drop_step()

    def rewind(self) -> None:
        """Gives a later rank the buffers from before rank 0, which it would have on another trainer. Statistics do not affect it."""
        if any(slot.name not in self._buffers.statistics for slot in self._buffers.slots):
            self._buffers.load(self._before)

    def drop_step(self) -> None:
        self._buffers.load(self._before)

    def _weighted_changes(self, weight: float) -> torch.Tensor:
        # A constant buffer may have become infinite.
        changes = torch.where(self._after == self._before, 0, self._after - self._before)
        if self.has_ranks:
            return changes
        weighted = changes * weight
        factors = {"mean": self._share, "sum": 1}
        for slot in self._slots:
            torch.mul(slot.view(changes), factors.get(self._rules.get(slot.name, ""), float(self._is_first)), out=slot.view(weighted))
        return weighted

    def apply_own(self, weight: float) -> None:
        if self._continues:
            self.apply_sum(self.contribution, weight)
        else:
            self._apply(self._after)

    def apply_sum(self, total: torch.Tensor, weight: float) -> None:
        if not self._buffers.slots:
            return
        total = total.to(self._buffers.device)
        changes = total / (1 if self.has_ranks else weight)
        for slot in self._slots:
            slot.view(changes).copy_(slot.view(total))
        self._apply(self._buffers.values() + changes)

    def _apply(self, values: torch.Tensor) -> None:
        self._buffers.load(values)
        if self.has_rules and self._micro_batches > 0 and (self._share < 1 or self._micro_batches > 1):
            self._check(values)
        self._micro_batches = 0

    def _check(self, values: torch.Tensor) -> None:
        """Without a rule, a change is known to be right only if each trainer has made the same one, and only once."""
        self.report_unmerged()
        differs = ~torch.isclose(values, self._after, atol=1e-6)
        doubts = {"same": differs, "other": differs}
        if self._micro_batches > 1 or values is self._after:
            doubts["other"] = differs | (self._after != self._before)
        elif self.change_per_sample is not None:
            # Trainers with equal shares make the same change to a count of their own samples too.
            rate = self.change_per_sample.to(values.device)
            doubts["other"] = differs | ((rate >= 1) & (self._after - self._before == rate * self._samples))
        rules = {slot.name: self._rules.get(slot.name, "other") for slot in self._slots if slot.name not in self._reported}
        found = {slot.name: slot.view(doubts[rules[slot.name]]).any() for slot in self._slots if rules.get(slot.name) in doubts}
        if not found:
            return
        flags = torch.stack(list(found.values()))
        if self.transfers is None:
            self._checked = (list(found), flags)
            self.report_unmerged()
        else:
            self._checked = (list(found), self.transfers.start_read(flags))

    def report_unmerged(self) -> None:
        """Reports the result of the latest check. It waits for the GPU only if no step has done so since."""
        if self._checked is None:
            return
        if self.transfers is not None:
            self.transfers.finish_reads()
        checked, flags = self._checked
        self._checked = None
        names = list(itertools.compress(checked, flags.tolist()))
        if names:
            self._reported.update(names)
            self.on_unmerged(names)
