"""What the trials have found out about a call, in the form in which its parts are joined."""

import functools
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from ..checks.backward import GraphFacts
from ..checks.padding import Padding
from ..checks.rows import Join
from ..checks.trace import Summary
from .call import DividedCall
from .weights import Bucket


@dataclass
class Rule:
    """It holds for the parts that run certain operators."""

    joins: list[Join]
    graph: GraphFacts
    # The relative difference in an output that rounding explains.
    tolerance: float
    # The number of the parts' denominators.
    denominators: int
    # The factors in the trial's first part, and the places of those that have had other values in a later trial.
    factors: list[float]
    varying: frozenset[int] = frozenset()
    # Whether the script's own values have been compared with a trainer's.
    is_probed: bool = False
    # The padding that a trial has shown to have no effect.
    padding: Padding | None = None

    @functools.cached_property
    def earlier_outputs(self) -> dict[int, list[int]]:
        """For each output that is related to another, those from which it is computed. The earliest are first."""
        pairs = [(first, second) for first, second in self.graph.dependencies if self.joins[first].how.endswith("rows")]
        sources: dict[int, list[int]] = {place: [] for pair in pairs for place in pair}
        for first, second in pairs:
            sources[second].append(first)
        return dict(sorted(sources.items(), key=lambda item: len(item[1])))

    def changed_factors(self, summary: Summary) -> frozenset[int]:
        """Returns the places of the factors that differ for the first time. One that was constant may have hidden what the call does."""
        if len(summary.factors) != len(self.factors):
            return frozenset()
        pairs = enumerate(zip(self.factors, summary.factors, strict=True))
        return frozenset(place for place, (a, b) in pairs if abs(a - b) > 0) - self.varying


class Group(NamedTuple):
    """The weights in one bucket that the trainers' parts train."""

    bucket: Bucket
    # Their places among the module's tensors, and among the bucket's.
    places: list[int]
    members: list[int]
    # The number of autograd nodes that a part has made before it first uses one of them.
    nodes_before: int


@dataclass
class Agreement:
    """A combination of parts that has passed all checks. Steady parts have the same one in each call."""

    rule: Rule
    # They are kept because their ids name the agreement.
    summaries: Sequence[Summary]
    # The buckets in the order of their use.
    groups: list[Group] = field(default_factory=list)
    # For each part that may be repeated, the places of the arguments that get gradients from it.
    inputs: dict[int, list[int]] = field(default_factory=dict)

    @staticmethod
    def of(call: DividedCall, rule: Rule, summaries: Sequence[Summary]) -> Agreement:
        shipment = call.shipment
        arrangement, flags = shipment.arrangement, shipment.flags
        agreement = Agreement(rule, summaries)
        first_uses: dict[int, int] = {}
        for remote in call.remotes:
            own = {**dict.fromkeys(remote.summary.unseen, 0), **dict(zip(remote.summary.used, remote.summary.nodes_before, strict=True))}
            first_uses = own | first_uses
            inputs = enumerate(remote.inputs)
            agreement.inputs[remote.index] = [place for place, t in inputs if t.requires_grad and len(flags) + place in own]
        agreement.inputs |= dict.fromkeys([0, len(call.sizes)], agreement.inputs[1])
        groups: dict[Bucket, Group] = {}
        members = {key: index for bucket in arrangement.buckets for index, key in enumerate(bucket.form.keys)}
        for place in sorted((place for place in first_uses if place < len(flags) and flags[place]), key=first_uses.__getitem__):
            group = groups.setdefault(arrangement.homes[place], Group(arrangement.homes[place], [], [], first_uses[place]))
            group.places.append(place)
            group.members.append(members[arrangement.keys[place]])
        agreement.groups = list(groups.values())
        return agreement

    @functools.cached_property
    def trained(self) -> list[int]:
        return [place for group in self.groups for place in group.places]
