"""Remembers what the trials have found for one kind of call, and runs the next trial on trainers while the script goes on."""

from collections.abc import Sequence
from dataclasses import dataclass, field

import torch

from ...step.differences import rounding_explains
from ...step.noise import ConstantNoise
from ..checks.backward import Backward
from ..checks.part import Part
from ..checks.rows import Join, Layout, folded
from ..checks.trace import operators_in
from ..copies.modes import environment_of
from ..doubts import Doubt
from .call import DividedCall, Rule
from .models import Shipment
from .templates import Templates
from .trainers import RemoteTrainer, Request, wait_for

# A refused call is tried again after this many calls, and then ever more rarely.
_RETRY_CALLS = 64
# An output of this size stays with the trainers until the script reads it.
_LARGE_OUTPUT_BYTES = 2**19

# The signatures of a call's parts, and the order of magnitude of its rows.
Variant = tuple[frozenset[str], int]


def variant_of(signatures: Sequence[str], sizes: Sequence[int]) -> Variant:
    return frozenset(signatures), sum(sizes).bit_length()


@dataclass
class Finding:
    """It covers the calls whose module and arguments differ only in their numbers and sizes."""

    layout: Layout | None = None
    rules: dict[Variant, Rule] = field(default_factory=dict)
    templates: Templates = field(default_factory=Templates)
    examination: "Examination | None" = None
    # The places of the large outputs that the script has never read.
    unread: set[int] | None = None
    failures: int = 0
    # The number of further calls that stay whole.
    resting: int = 0

    def has_seen(self, rows: int) -> bool:
        return any(magnitude == rows.bit_length() for _, magnitude in self.rules)

    def fail(self, doubt: Doubt) -> None:
        self.resting = 4 ** min(self.failures, 8) - 1 if doubt.may_pass else _RETRY_CALLS * 4 ** min(self.failures, 8)
        self.failures += 1


class Examination:
    """A trial of one call on one trainer.

    If the call has been divided already, but its parts have run operators that no trial has seen, each part is also compared with the
    trial's. With the same PyTorch and hardware, it must run the same operators. Otherwise it must give the same values.
    """

    def __init__(self, shipment: Shipment, checker: RemoteTrainer, shares: Sequence[float], layout: Layout | None) -> None:
        header = {"type": "trial", "shares": list(shares), "layout": layout}
        self.trial = shipment.send(checker, header, shipment.arguments.tensors, 0)
        self._is_compiled = shipment.model.is_compiled
        self._has_compiled_parts = shipment.subject.state.has_compiled_parts
        # For each part of the divided call: who has computed it, its signature, and its values with noise off if they are needed.
        self.parts: list[tuple[str, str, Request | list[torch.Tensor] | None]] = []

    @staticmethod
    def of_divided(shipment: Shipment, call: DividedCall, own: Part) -> "Examination":
        checker, subject = call.remotes[0].trainer, shipment.subject
        examination = Examination(shipment, checker, call.sizes, call.layout)
        values = None
        if environment_of(subject.device) != checker.environment:
            with ConstantNoise():
                probed = subject.compute(shipment.arguments, call.own_inputs, call.sizes[0])
            values = [folded(tensor).cpu() for tensor in probed.tensors]
        examination.parts.append(("the script's process", own.signature, values))
        for remote in call.remotes:
            header = {"type": "probe", "layout": call.layout, "rows": call.sizes[remote.index]}
            is_alike = remote.trainer.environment == checker.environment
            probe = None if is_alike else shipment.send(remote.trainer, header, remote.inputs, remote.index)
            examination.parts.append((remote.trainer.name, remote.reply["signature"], probe))
        return examination

    def is_done(self) -> bool:
        return all(request.done.is_set() for request in [self.trial, *(p for _, _, p in self.parts if isinstance(p, Request))])

    def conclude(self, finding: Finding) -> None:
        """Waits for the trainers, and adds the rule. Raises `Doubt` or `TrainerLostError`."""
        reply = wait_for(self.trial)
        if reply["uses_checkpoints"] and self._has_compiled_parts:
            raise Doubt("it has compiled blocks and gradient checkpointing; compile the whole model instead")
        if reply["drops_gradients"] and self._is_compiled:
            raise Doubt("it is compiled, and has a reentrant checkpoint whose inputs need no gradients; pass use_reentrant=False")
        joins = [Join(str(how), int(dim), list(map(int, places)), list(map(int, order))) for how, dim, places, order in reply["joins"]]
        rule = Rule(joins, Backward(*reply["backward"]))
        for index, (name, signature, probe) in enumerate(self.parts):
            if isinstance(probe, Request):
                wait_for(probe)
                probe = probe.tensors
            expected = self.trial.tensors[index * len(joins) : (index + 1) * len(joins)]
            if probe is None:
                agrees = operators_in(signature) == operators_in(reply["signatures"][index])
            else:
                agrees = len(probe) == len(expected) and all(rounding_explains(*pair, reply["tolerance"]) for pair in zip(expected, probe))  # noqa: B905
            if not agrees:
                cause = "as it does if the script patches a library or the packages differ"
                raise Doubt(f"{name} computes it differently from the trial on {self.trial.trainer.name}, {cause}")
        sizes = enumerate(zip(joins, reply["sizes_of_outputs"], strict=True))
        large = {
            place
            for place, (join, size) in sizes
            if join.how == "rows" and not join.order and size >= _LARGE_OUTPUT_BYTES and len(joins) > 1
        }
        finding.unread = large if finding.unread is None else finding.unread & large
        finding.layout = [None if dim is None else int(dim) for dim in reply["layout"]]
        finding.rules[variant_of(reply["signatures"], reply["sizes"])] = rule
        if self.parts:
            finding.rules[variant_of([signature for _, signature, _ in self.parts], reply["sizes"])] = rule
