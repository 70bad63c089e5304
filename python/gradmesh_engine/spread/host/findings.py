"""Remembers what the trials have found for one kind of call, and runs the next trial on trainers while the script goes on."""

import dataclasses
import functools
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from types import NoneType

import torch

from ...step.differences import rounding_explains
from ..checks.dataflow import BY_ROWS
from ..checks.effects import Generators
from ..checks.padding import Padding
from ..checks.part import Part
from ..checks.rows import Join, Layout, cut
from ..checks.trace import Summary, operators_in
from ..checks.trial import probe
from ..copies.modes import environment_of
from ..doubts import Doubt
from ..messages import Probe, RunTrial, TrialResult
from .call import DividedCall
from .deferral import Deferral
from .deferred import fetched
from .models import Shipment
from .rules import Agreement, Rule
from .savings import Savings
from .templates import Templates
from .trainers import RemoteTrainer, Request

# A refused call is tried again after this many calls, and then ever more rarely.
_RETRY_CALLS = 64
_REFUSED_FORMS = 2
# An output of this size stays with the trainers until the script needs it, and so does each of more than a few.
_LARGE_OUTPUT_BYTES, _FEW_OUTPUTS = 2**19, 8
# A loop is trusted with any number of turns once this many have been cleared with the same rule.
_CLEARED_LENGTHS = 3
_MAX_AGREEMENTS = 1024
_PROBED_ROWS = 2
_TRIMMING_FAILURES = 4
_PATCHED = "as it does if the script patches a library or the packages differ"

# The signatures of a call's parts, and the order of magnitude of its rows.
Variant = tuple[frozenset[str], int]


def variant_of(summaries: Sequence[Summary], sizes: Sequence[int]) -> Variant:
    return frozenset(summary.signature for summary in summaries), sum(sizes).bit_length()


def _pattern_of(summaries: Sequence[Summary], sizes: Sequence[int]) -> Variant:
    return frozenset(summary.pattern for summary in summaries), sum(sizes).bit_length()


@dataclass
class Finding:
    """It covers the calls whose module and arguments differ only in their numbers and sizes."""

    layout: Layout | None = None
    rules: dict[Variant, Rule] = field(default_factory=dict)
    # The rules of the parts that differ only in how often they repeat their operators, by the arguments' shapes.
    loops: dict[Variant, dict[Hashable, Rule]] = field(default_factory=dict)
    agreements: dict[Hashable, Agreement] = field(default_factory=dict)
    templates: Templates = field(default_factory=Templates)
    examination: Examination | None = None
    deferral: Deferral = field(default_factory=Deferral)
    # The places of the rules' denominators.
    denominators: list[int] = field(default_factory=list)
    has_noise: bool = False
    # Whether any part has had batch normalization with the statistics of all rows.
    normalizes: bool = False
    # What the trainers' parts of the latest call have not needed of the weights, and their summaries.
    savings: Savings = field(default_factory=Savings)
    saving_parts: Sequence[Summary] = ()
    padding: Padding | None = None
    # The trimmed calls that have been in vain, or whose padding the script has needed.
    trimming_failures: int = 0
    failures: int = 0
    lost_trials: int = 0
    # The number of further calls that stay whole.
    resting: int = 0
    # Whether its latest doubt is one that does not pass.
    is_refused: bool = False

    @staticmethod
    def beside(others: Sequence[Finding]) -> Finding:
        """Returns one for new forms of the arguments. It waits as the `others` do if several forms have been tried and all are refused.

        A list with the objects of each image has a new form in most calls, and each would otherwise cost a trial.
        """
        if sum(other.is_refused for other in others) < _REFUSED_FORMS or any(other.rules for other in others):
            return Finding()
        return Finding(resting=max(other.resting for other in others), failures=max(other.failures for other in others))

    def has_seen(self, rows: int) -> bool:
        return any(magnitude == rows.bit_length() for _, magnitude in self.rules)

    def may_trim(self) -> bool:
        return self.padding is not None and self.trimming_failures < _TRIMMING_FAILURES and not self.normalizes

    def has_padded_outputs(self) -> bool:
        return self.padding is not None and self.may_trim() and any(self.padding.dims)

    def note_padding_read(self) -> None:
        self.trimming_failures = _TRIMMING_FAILURES

    def confirms_savings(self, call: DividedCall) -> bool:
        """Whether the trainers have had all that their parts have used of the weights."""
        summaries = [remote.summary for remote in call.remotes]
        if list(map(id, summaries)) != list(map(id, self.saving_parts)):
            self.savings, self.saving_parts = Savings.of(summaries), summaries
        return all(map(self.savings.allows, call.savings))

    def fail(self, doubt: Doubt) -> None:
        self.resting = 4 ** min(self.failures, 8) - 1 if doubt.may_pass else _RETRY_CALLS * 4 ** min(self.failures, 8)
        self.failures += 1
        self.is_refused = not doubt.may_pass

    def rule_for(self, summaries: Sequence[Summary], call: DividedCall, denominators: int) -> Rule | None:
        """Returns None if these parts need a trial. `denominators` is the number that each has."""
        rule = self.rules.get(variant_of(summaries, call.sizes))
        if rule is None and (trim := call.trim) is not None:
            untrimmed = [dataclasses.replace(each, signature=trim.padding.untrimmed(each.signature)) for each in summaries]
            rule = self.rules.get(variant_of(untrimmed, call.sizes))
        if rule is not None:
            return None if rule.changed_factors(summaries[0]) else rule
        cleared = self.loops.get(_pattern_of(summaries, call.sizes), {})
        is_new_length = _shapes_of(call.shipment, call.layout) not in cleared
        if len(cleared) < _CLEARED_LENGTHS or not is_new_length or len({operators_in(each.signature) for each in summaries}) > 1:
            return None
        first, *others = (_with_denominators(rule, denominators) for rule in cleared.values())
        if any((other.joins, other.graph) != (first.joins, first.graph) for other in others):
            return None
        self._add(variant_of(summaries, call.sizes), dataclasses.replace(first, factors=summaries[0].factors, varying=frozenset()))
        return self.rules[variant_of(summaries, call.sizes)]

    def clear(self, summaries: Sequence[Summary], sizes: Sequence[int], shapes: Hashable, rule: Rule) -> None:
        variant = variant_of(summaries, sizes)
        if (earlier := self.rules.get(variant)) is None:
            self.loops.setdefault(_pattern_of(summaries, sizes), {})[shapes] = rule
        else:
            rule.varying |= earlier.varying | earlier.changed_factors(summaries[0])
            rule.is_probed |= earlier.is_probed
            rule.padding = rule.padding or earlier.padding
        self._add(variant, rule)

    def agree(self, key: Hashable, agreement: Agreement) -> None:
        if len(self.agreements) >= _MAX_AGREEMENTS:
            self.agreements.clear()
        self.agreements[key] = agreement

    def _add(self, variant: Variant, rule: Rule) -> None:
        self.rules[variant] = rule
        self.denominators = sorted({*self.denominators, *(place for join in rule.joins for place in join.denominators)} - {BY_ROWS})


def _with_denominators(rule: Rule, count: int) -> Rule:
    """A loop may have denominators of its own, which come before those of a loss."""
    shift = count - rule.denominators

    def shifted(join: Join) -> Join:
        return dataclasses.replace(join, denominators=[place if place == BY_ROWS else place + shift for place in join.denominators])

    return dataclasses.replace(rule, joins=list(map(shifted, rule.joins)), denominators=count)


def _shapes_of(shipment: Shipment, layout: Layout | None) -> Hashable:
    """Leaves out the rows."""
    tensors = shipment.arguments.tensors
    dims = layout or [None] * len(tensors)
    return tuple(tuple(size for each, size in enumerate(tensor.shape) if each != dim) for tensor, dim in zip(tensors, dims, strict=True))


class Examination:
    """A trial of one call on one trainer.

    If the call has been divided already, but its parts have run operators that no trial has seen, each part is also compared with the
    trial's. With the same PyTorch and hardware, it must run the same operators. Otherwise it must give the same values.
    """

    def __init__(
        self,
        shipment: Shipment,
        checker: RemoteTrainer,
        shares: Sequence[float],
        layout: Layout | None,
        halvings: int,
        tensors: Sequence[torch.Tensor] = (),
    ) -> None:
        task = functools.partial(RunTrial, shares=list(shares), layout=None if layout is None else list(layout), halvings=halvings)
        self.trial = shipment.send(checker, task, tensors or shipment.arguments.tensors, 0)
        subject = shipment.subject
        self._is_compiled, self._has_compiled_parts = subject.is_compiled(), subject.state.has_compiled_parts
        self._shapes = _shapes_of(shipment, layout) if layout else None
        # For each part of the divided call: who has computed it, its summary, and its values with noise off if they are needed.
        self.parts: list[tuple[str, Summary, Request | list[torch.Tensor] | None]] = []

    @staticmethod
    def of_divided(call: DividedCall, own: Part, halvings: int) -> Examination:
        checker, shipment = call.remotes[0].trainer, call.shipment
        if (trim := call.trim) is not None:
            # The parts of the sorted rows should run the operators of the trimmed ones.
            tensors = trim.padding.take(shipment.arguments.tensors, call.layout, trim.order, trim.width)
            return Examination(shipment, checker, call.sizes, call.layout, halvings, tensors)
        examination = Examination(shipment, checker, call.sizes, call.layout, halvings)
        is_alike = environment_of(call.device) == checker.environment
        examination.parts.append(("the script's process", own.summary, None if is_alike else _own_values(call, call.own.inputs)))
        for remote in call.remotes:
            task = functools.partial(Probe, rows=call.sizes[remote.index])
            is_alike = remote.trainer.environment == checker.environment
            values = None if is_alike else shipment.send(remote.trainer, task, remote.inputs, remote.index)
            examination.parts.append((remote.trainer.name, remote.summary, values))
        return examination

    def is_done(self) -> bool:
        return all(request.is_done for request in [self.trial, *(p for _, _, p in self.parts if isinstance(p, Request))])

    def conclude(self, finding: Finding) -> None:
        """Waits for the trainers, and adds the rule. Raises `Doubt` or `TrainerLostError`."""
        result = self.trial.result(TrialResult)
        verdict, joins = result.verdict, result.verdict.joins
        if verdict.graph.uses_checkpoints and self._has_compiled_parts:
            raise Doubt("it has compiled blocks and gradient checkpointing; compile the whole model instead")
        if verdict.drops_gradients and self._is_compiled:
            raise Doubt("it is compiled, and has a reentrant checkpoint whose inputs need no gradients; pass use_reentrant=False")
        for index, (name, summary, values) in enumerate(self.parts):
            if isinstance(values, Request):
                values.result(NoneType)
                values = values.tensors
            if values is None:
                agrees = operators_in(summary.signature) == operators_in(result.parts[index].signature)
            else:
                agrees = _are_close(self.trial.tensors[index * len(joins) : (index + 1) * len(joins)], values, verdict.tolerance)
            if not agrees:
                raise Doubt(f"{name} computes it differently from the trial on {self.trial.trainer.name}, {_PATCHED}")
        sizes = enumerate(zip(joins, verdict.sizes_of_outputs, strict=True))
        least = 0 if len(joins) > _FEW_OUTPUTS else _LARGE_OUTPUT_BYTES
        deferrable = {place for place, (join, size) in sizes if join.how == "rows" and size >= least}
        finding.deferral.allow(deferrable)
        finding.normalizes |= any(part.layers for part in result.parts)
        finding.layout = [None if dim is None else int(dim) for dim in verdict.layout]
        finding.trimming_failures += _TRIMMING_FAILURES * (verdict.has_tried_padding and verdict.padding is None)
        finding.padding = verdict.padding or finding.padding
        finding.has_noise |= verdict.has_noise
        if not finding.saving_parts:
            finding.savings = Savings.of(result.parts)
        real = [summary for _, summary, _ in self.parts]
        for summaries in filter(None, [result.parts, real]):
            rule = Rule(joins, verdict.graph, verdict.tolerance, verdict.denominators, summaries[0].factors, padding=verdict.padding)
            finding.clear(summaries, verdict.sizes, self._shapes, rule)


def compare_values(call: DividedCall, rule: Rule) -> None:
    """Raises `Doubt` unless a trainer's copy gives the script's values for a few rows. That finds state which the snapshot has missed."""
    shipment, remote = call.shipment, call.remotes[0]
    trainer, rows = remote.trainer, min(_PROBED_ROWS, sum(call.sizes))
    # What it has got in place of some weights serves only its own rows.
    has_weights = bool(remote.substitutes) and call.sizes[remote.index] >= rows
    given, size = (remote.inputs, call.sizes[remote.index]) if has_weights else (shipment.arguments.tensors, sum(call.sizes))
    inputs, _ = cut(list(map(fetched, given)), call.layout, [rows, size - rows])
    # Unlike devices have been compared in the trial, with all rows.
    if trainer.environment == environment_of(call.device):
        request = shipment.send(trainer, functools.partial(Probe, rows=rows), inputs, 0, loads=[] if has_weights else None)
        own = _own_values(call, inputs, rows)
        request.result(NoneType, call.patience_seconds())
        if not _are_close(request.tensors, own, rule.tolerance):
            raise Doubt(f"its copy on {trainer.name} gives other values, {_PATCHED}")
    rule.is_probed = True


def _own_values(call: DividedCall, inputs: Sequence[torch.Tensor], rows: int | None = None) -> list[torch.Tensor]:
    generators = Generators(call.device)
    try:
        return probe(call.shipment.subject, call.shipment.arguments, inputs, rows or call.sizes[0]).tensors
    finally:
        generators.restore()


def _are_close(expected: Sequence[torch.Tensor], actual: Sequence[torch.Tensor], tolerance: float) -> bool:
    pairs = zip(expected, actual, strict=False)
    return len(expected) == len(actual) and all(rounding_explains(a.cpu(), b.cpu(), tolerance) for a, b in pairs)
