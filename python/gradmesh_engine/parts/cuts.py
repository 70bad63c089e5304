"""Chooses where a model is cut into the stages of a pipeline. The submitting node does this once, so that all trainers agree."""

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from typing import Any

import torch
from torch import nn

from ..compat.torch import BatchNorm
from ..errors import UsageError, examples
from .calls import Place
from .trace import Segment, Trace, named_state, trace

# A trained value takes four float32 numbers with Adam: itself, its gradient and two moments.
_TRAINED_BYTES = 16
# A job gets a warning if one stage fills its device this many times as much as another.
_MAX_IMBALANCE = 3


@dataclass
class Stage:
    # The layer with whose first call the stage begins. It is empty for the first stage.
    start: str
    # The arguments of that call that come from the stage before.
    crossing: list[Place]
    # The parameters and buffers that it uses, as indices into `named_state`.
    tensors: list[int]


@dataclass
class Entry:
    """A layer at which the activations can leave an earlier stage, if a batch does not pass through the layer that begins the next one."""

    stage: int
    crossing: list[Place]
    # Whether later code may use earlier results that are not among those arguments.
    is_bypassed: bool


@dataclass
class Plan:
    stages: list[Stage]
    # The layers that a stage skips until it has reached its start.
    skippable: list[str]
    # The buffers that the forward pass changes, as indices into `named_state`.
    written: list[int]
    # Whether a batch may be divided into micro-batches without changing the result.
    divides: bool
    # By the names of their layers.
    entries: dict[str, Entry] = field(default_factory=dict)
    # The parameters and buffers that the traced batch has not used, as indices into `named_state`. Other batches may use them anywhere,
    # so every stage has them, and computes their layers whenever the module calls them.
    unseen: list[int] = field(default_factory=list)

    def encode(self) -> dict[str, Any]:
        return asdict(self)

    def users(self, model: nn.Module) -> dict[str, list[int]]:
        """Returns the stages that use each parameter and buffer. The first one owns it: it trains it and saves it."""
        used = [set(stage.tensors) for stage in self.stages]
        return {name: [at for at, own in enumerate(used) if index in own] for index, name in enumerate(named_state(model))}

    def unseen_tensors(self, model: nn.Module) -> dict[str, torch.Tensor]:
        state = list(named_state(model).items())
        return dict(state[index] for index in self.unseen)

    def warnings(self, model: nn.Module, memory: Sequence[float] = ()) -> list[str]:
        """Returns a warning if the stages fill their devices very unequally. `memory` is as for `plan_stages`."""
        sizes = [_training_bytes(tensor) for tensor in named_state(model).values()]
        loads = [sum(sizes[index] for index in stage.tensors) for stage in self.stages]
        shares = [load / capacity for load, capacity in zip(loads, memory or [1] * len(loads), strict=True)]
        fullest, emptiest = shares.index(max(shares)), shares.index(min(shares))
        if shares[fullest] < _MAX_IMBALANCE * shares[emptiest]:
            return []
        return [
            f"the stages are very unequal: stage {fullest + 1} holds {loads[fullest] / sum(loads):.0%} of the parameters and their state, "
            f"and stage {emptiest + 1} {loads[emptiest] / sum(loads):.0%}, so the split saves little memory; name other or inner layers "
            "with --cut, or use --shard"
        ]

    def summary(self, model: nn.Module) -> list[str]:
        users, parameters = self.users(model), dict(model.named_parameters())
        lines = []
        for at, stage in enumerate(self.stages):
            own = [parameter for name, parameter in parameters.items() if at in users[name]]
            total, trained = sum(p.numel() for p in own), sum(p.numel() for p in own if p.requires_grad)
            start = f"from '{stage.start}'" if at > 0 else "from the input"
            end = f"until '{self.stages[at + 1].start}'" if at + 1 < len(self.stages) else "to the loss"
            counts = f"{total:,} parameters" + (f", of which {trained:,} are trained" if trained < total else "")
            lines.append(f"stage {at + 1} of {len(self.stages)}: {start} {end}, with {counts}")
        unseen = [name for name in self.unseen_tensors(model) if name in parameters]
        if unseen:
            count = sum(parameters[name].numel() for name in unseen)
            lines.append(
                f"pipeline: the first batch does not use {examples(unseen, 2)} ({count:,} parameters), so every stage holds them; "
                "freeze or remove those that no batch uses"
            )
        for name, parameter in parameters.items():
            if len(users[name]) > 1 and parameter.requires_grad and name not in unseen:
                owner, *others = (str(at + 1) for at in users[name])
                traffic = f"its values and gradient ({2 * parameter.nbytes / 1e6:,.1f} MB) travel in each step"
                lines.append(f"tied: stage {owner} shares '{name}' with stage {' and '.join(others)}, so {traffic}")
        if not self.divides:
            lines.append("pipeline: batch normalization needs whole batches, so the stages take turns instead of working at once")
        return lines


def decode_plan(fields: dict[str, Any]) -> Plan:
    """Reads what `Plan.encode` has returned. A plan of release 0.3.0 has neither entries nor unseen tensors."""
    stages = [Stage(stage["start"], _places(stage["crossing"]), stage["tensors"]) for stage in fields["stages"]]
    entries = {}
    for name, entry in fields.get("entries", {}).items():
        entries[name] = Entry(entry["stage"], _places(entry["crossing"]), entry["is_bypassed"])
    return Plan(stages, fields["skippable"], fields["written"], fields["divides"], entries, fields.get("unseen", []))


def _places(pairs: list[Any]) -> list[Place]:
    return [(key, index) for key, index in pairs]


def holders_of(parameter: nn.Parameter, users: list[int]) -> list[int]:
    """Returns the stages that read a parameter's initial values. The other users of a trained one borrow them from its owner."""
    return users[:1] if parameter.requires_grad else users


def plan_stages(
    model: nn.Module,
    run: Callable[[], object],
    count: int,
    cuts: Sequence[str] = (),
    memory: Sequence[float] = (),
    optimized: Collection[str] | None = None,
    further_runs: Iterable[Callable[[], object]] = (),
) -> Plan:
    """Cuts a model before the layers `cuts`, or else so that the stages fill their devices evenly.

    Args:
        model: The module, whose parameters may be on the meta device.
        run: Computes the loss of a small batch.
        count: The number of stages.
        cuts: The names that `--cut` has given.
        memory: The bytes of the stages' devices, which by default are alike.
        optimized: Parameters of which each stage must own one.
        further_runs: Like `run`, with other batches. They are tried until one uses all parameters.

    Raises:
        UsageError: The model cannot be cut in that way.
    """
    names = [_resolve(model, cut) for cut in cuts]
    found = _fullest_trace(model, [run, *further_runs], names)
    segments, state = found.segments, named_state(model)
    for segment in segments:
        segment.tensors.update(found.unseen)
    first_uses = {name: at for at, segment in reversed(list(enumerate(segments))) for name in segment.tensors}
    trains = set(range(len(segments))) if optimized is None else {first_uses[name] for name in optimized}
    if names:
        starts = _named_starts(segments, names, count)
    else:
        sizes = {name: _training_bytes(tensor) for name, tensor in state.items()}
        starts = _balanced_starts(segments, sizes, list(memory) or [1] * count, trains)

    indices = {name: index for index, name in enumerate(state)}
    plan = Plan(
        stages=[],
        skippable=found.skippable,
        written=[index for name, index in indices.items() if name in found.written],
        divides=not any(isinstance(layer, BatchNorm) and layer.training for layer in model.modules()),
        unseen=[indices[name] for name in found.unseen if name in indices],
    )
    for stage, (start, end) in enumerate(pairwise([*starts, len(segments)])):
        if trains.isdisjoint(range(start, end)):
            raise UsageError(f"stage {stage + 1} would train no parameter, which a script's optimizer needs; move the cuts of --cut")
        own = segments[start:end]
        used = {indices[name] for segment in own for name in segment.tensors if name in indices}
        plan.stages.append(Stage(own[0].start, own[0].crossing, sorted(used)))
        if stage > 0:
            plan.entries |= {segment.start: Entry(stage, segment.crossing, segment.is_bypassed) for segment in own}
    shared = [name for name, users in plan.users(model).items() if len(users) > 1 and name in found.written]
    if shared:
        raise UsageError(f"several stages would change the buffers {examples(shared)}; choose cuts with --cut that keep them in one stage")
    return plan


def _fullest_trace(model: nn.Module, runs: list[Callable[[], object]], cuts: list[str]) -> Trace:
    """Returns the trace that leaves the fewest parameters unseen."""
    sizes = {name: parameter.numel() for name, parameter in model.named_parameters()}

    def unseen_count(found: Trace) -> int:
        return sum(sizes.get(name, 0) for name in found.unseen)

    traces = []
    for run in runs:
        traces.append(trace(model, run, cuts))
        if unseen_count(traces[-1]) == 0:
            break
    return min(traces, key=unseen_count)


def _training_bytes(tensor: torch.Tensor) -> int:
    return _TRAINED_BYTES * tensor.numel() if tensor.requires_grad else tensor.nbytes


def _resolve(model: nn.Module, cut: str) -> str:
    """A wrapper such as PEFT's puts a prefix before all names, so a unique ending of a name is accepted too."""
    names = [name for name, _ in model.named_modules() if name]
    matches = [cut] if cut in names else [name for name in names if name.endswith(f".{cut}")]
    if len(matches) > 1:
        raise UsageError(f"--cut {cut} matches several layers: {examples(matches)}; give the whole name")
    if not matches:
        outer = sorted(names, key=lambda name: name.count("."))
        raise UsageError(f"--cut {cut} names no layer of the module; its layers are {examples(outer, 20)}")
    return matches[0]


def _possible_starts(segments: list[Segment]) -> list[int]:
    return [at for at, segment in enumerate(segments) if at > 0 and segment.obstacle is None]


def _named_starts(segments: list[Segment], names: list[str], count: int) -> list[int]:
    if len(set(names)) != count - 1:
        raise UsageError(f"--pipeline {count} needs {count - 1} different layers in --cut, but it names {examples(sorted(set(names)))}")
    positions = {segment.start: at for at, segment in enumerate(segments)}
    possible = [segments[at].start for at in _possible_starts(segments)]
    advice = f"a stage can begin at {examples(possible, 10)}" if possible else "no layer of this module can begin a stage, so use --shard"
    for name in names:
        obstacle = segments[positions[name]].obstacle if name in positions else "the module does not call it"
        if obstacle is not None:
            raise UsageError(f"a stage cannot begin at '{name}', because {obstacle}; {advice}")
    return [0, *sorted({positions[name] for name in names})]


def _balanced_starts(segments: list[Segment], sizes: dict[str, int], memory: list[float], trains: set[int]) -> list[int]:
    """Minimizes the share of its memory that the fullest device needs. A tied tensor counts in every stage that uses it.

    Each stage gets one of the segments in `trains`.
    """
    edges = [0, *_possible_starts(segments), len(segments)]
    most = sum(not trains.isdisjoint(range(start, end)) for start, end in pairwise(edges))
    if most < len(memory):
        raise UsageError(
            f"the module can be cut into at most {most} {'stages' if most > 1 else 'stage'} at its outer layers, not "
            f"{len(memory)}; lower --pipeline, name inner layers with --cut, or use --shard"
        )
    loads: dict[tuple[int, int], int] = {}
    for start in edges:
        used: set[str] = set()
        load = 0
        for end in range(start, len(segments)):
            load += sum(sizes.get(name, 0) for name in segments[end].tensors - used)
            used |= segments[end].tensors
            loads[start, end + 1] = load
    # For each edge at which the stages so far can end: their highest share, the sum of the squares of their shares, and their starts.
    best: dict[int, tuple[float, float, list[int]]] = {0: (0, 0, [])}
    for capacity in memory:
        previous, best = best, {}
        for start, (highest, squares, starts) in previous.items():
            for end in (edge for edge in edges if not trains.isdisjoint(range(start, edge))):
                share = loads[start, end] / capacity
                best[end] = min(best.get(end, (math.inf, 0, [])), (max(highest, share), squares + share**2, [*starts, start]))
    return best[len(segments)][2]
