"""Chooses where a model is cut into the stages of a pipeline. The submitting node does this once, so that all trainers agree."""

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from typing import Any

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from ..errors import UsageError, examples
from .calls import Place
from .trace import Segment, named_state, trace

# A trained value takes four float32 numbers with Adam: itself, its gradient and two moments.
_TRAINED_BYTES = 16


@dataclass
class Stage:
    # The layer with whose first call the stage begins. It is empty for the first stage.
    start: str
    # The arguments of that call that come from the stage before.
    crossing: list[Place]
    # The parameters and buffers that it uses, as indices into `named_state`.
    tensors: list[int]


@dataclass
class Plan:
    stages: list[Stage]
    # The layers that a stage skips until it has reached its start.
    skippable: list[str]
    # The buffers that the forward pass changes, as indices into `named_state`.
    written: list[int]
    # Whether a batch may be divided into micro-batches without changing the result.
    divides: bool

    def encode(self) -> dict[str, Any]:
        return asdict(self)

    def users(self, model: nn.Module) -> dict[str, list[int]]:
        """Returns the stages that use each parameter and buffer. The first one owns it: it trains it and saves it."""
        used = [set(stage.tensors) for stage in self.stages]
        return {name: [at for at, own in enumerate(used) if index in own] for index, name in enumerate(named_state(model))}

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
        for name, parameter in parameters.items():
            if len(users[name]) > 1 and parameter.requires_grad:
                owner, *others = (str(at + 1) for at in users[name])
                traffic = f"its values and gradient ({2 * parameter.nbytes / 1e6:,.1f} MB) travel in each step"
                lines.append(f"tied: stage {owner} shares '{name}' with stage {' and '.join(others)}, so {traffic}")
        if not self.divides:
            lines.append("pipeline: batch normalization needs whole batches, so the stages take turns instead of working at once")
        return lines


def decode_plan(fields: dict[str, Any]) -> Plan:
    stages = [Stage(s["start"], [(key, index) for key, index in s["crossing"]], s["tensors"]) for s in fields["stages"]]
    return Plan(stages, fields["skippable"], fields["written"], fields["divides"])


def plan_stages(
    model: nn.Module,
    run: Callable[[], object],
    count: int,
    cuts: Sequence[str] = (),
    memory: Sequence[float] = (),
    optimized: Collection[str] | None = None,
) -> Plan:
    """Cuts a model before the layers `cuts`, or else so that the stages fill their devices evenly.

    `run` computes the loss of a small batch. `memory` has the bytes of the stages' devices, which by default are alike. If `optimized`
    is given, each stage must own one of those parameters.
    """
    names = [_resolve(model, cut) for cut in cuts]
    found = trace(model, run, names)
    segments, state = found.segments, named_state(model)
    # A script may use further parameters in its loss.
    segments[-1].tensors |= state.keys() - {name for segment in segments for name in segment.tensors}
    first_uses = {name: at for at, segment in reversed(list(enumerate(segments))) for name in segment.tensors}
    trains = set(range(len(segments))) if optimized is None else {first_uses[name] for name in optimized}
    if names:
        starts = _named_starts(segments, names, count)
    else:
        sizes = {name: _TRAINED_BYTES * tensor.numel() if tensor.requires_grad else tensor.nbytes for name, tensor in state.items()}
        starts = _balanced_starts(segments, sizes, list(memory) or [1] * count, trains)
    indices = {name: index for index, name in enumerate(state)}
    stages: list[Stage] = []
    for start, end in zip(starts, [*starts[1:], len(segments)], strict=True):
        if trains.isdisjoint(range(start, end)):
            raise UsageError(f"stage {len(stages) + 1} would train no parameter, which a script's optimizer needs; move the cuts of --cut")
        used = {indices[name] for segment in segments[start:end] for name in segment.tensors if name in indices}
        stages.append(Stage(segments[start].start, segments[start].crossing, sorted(used)))
    divides = not any(isinstance(layer, _BatchNorm) and layer.training for layer in model.modules())
    plan = Plan(stages, found.skippable, [index for name, index in indices.items() if name in found.written], divides)
    if shared := [name for name, users in plan.users(model).items() if len(users) > 1 and name in found.written]:
        raise UsageError(f"several stages would change the buffers {examples(shared)}; choose cuts with --cut that keep them in one stage")
    return plan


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
    if (most := sum(not trains.isdisjoint(range(*pair)) for pair in pairwise(edges))) < len(memory):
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
