"""Checks a job with a split model when it is submitted, and describes the whole model without ever holding it.

The module runs with streamed parameters, and the file's optimizer takes its trial step on a miniature of them.
"""

import contextlib
import math
from functools import partial

import torch
from torch import nn

from ..model.buffers import Buffers
from ..model.frozen import fingerprints
from ..model.tensors import describe_layout, trained_slots
from ..node.channel import Channel
from ..node.protocol import BatchSpec
from ..node.replies import ModuleDescription, Size
from ..node.settings import JobPlan, Settings
from ..parts.deferred import replace_data
from ..parts.sizes import parameter_sizes, saved_bytes, size_of
from ..parts.split import sharded_pieces, sharding_warnings
from ..parts.streaming import MAX_TRIAL_BYTES, skipping_repeats, stream_parameters, streamed_names
from .inspection import Inspection
from .runner import Runner
from .split_training import refuse_updated_parameters
from .training import Training

# A miniature keeps the sizes up to this one, such as those of a convolution's kernel.
_MAX_KEPT_SIZE = 8


class SplitCheck(Training):
    def __init__(self, runner: Runner, settings: Settings, channel: Channel) -> None:
        model, initial = runner.model, runner.initial
        assert initial is not None and settings.split is not None
        self._whole_layout = describe_layout(trained_slots(model))
        self._sizes = parameter_sizes(model)
        frozen = [name for name, parameter in model.named_parameters() if not parameter.requires_grad]
        # A job that is only measured has one part, and is checked again afterwards.
        is_measured = settings.split["count"] == 1
        self._frozen_values = fingerprints([] if is_measured else frozen, initial.read)
        runner.notes += initial.warnings(f"{settings.builder}()")
        if settings.split["split"] == "shard" and not is_measured:
            sharded_pieces(model, 0, settings.split["count"])
            runner.notes += sharding_warnings(model)
        with stream_parameters(model, initial, runner.device, MAX_TRIAL_BYTES):
            self._try_module(runner, settings.plan)
        refuse_updated_parameters(runner)
        if settings.split["split"] == "pipeline":
            self._sizes["stages"] = _plan_stages(runner, settings, settings.split["count"])
        self._full_sizes = _shrink(model)
        super().__init__(runner, settings, channel)

    def _try_module(self, runner: Runner, plan: JobPlan) -> None:
        streamed = streamed_names(runner.model)
        with contextlib.ExitStack() as undo:
            repeats = undo.enter_context(skipping_repeats(runner.model)) if streamed else {}
            Inspection(runner, Buffers(runner.model, runner.device), plan, streamed).run()
            if runner.data is not None:
                self._data = runner.describe_data(training=False)
            self._sizes["sampleBytes"] = _bytes_per_sample(runner, plan, repeats)

    def _inspect(self, _plan: JobPlan) -> None:
        """The constructor has done that, before the parameters were shrunk."""

    def describe(self, trial: bool) -> ModuleDescription:
        description = super().describe(trial=False)
        if self._runner.data is not None:
            description["data"] = self._data
        if description["optimizerSize"] is not None:
            tensors, offset = description["optimizerTensors"] or [], 0
            for tensor in tensors:
                tensor |= {"shape": [self._full_sizes.get(size, size) for size in tensor["shape"]], "offset": offset}
                offset += math.prod(tensor["shape"])
            description["optimizerSize"] = offset
        return description | {"parameters": self._whole_layout, "frozenValues": self._frozen_values, "sizes": self._sizes}


def _plan_stages(runner: Runner, settings: Settings, count: int) -> list[Size]:
    """Returns the sizes of the stages."""
    # These modules take a second to import.
    from ..parts.cuts import decode_plan
    from .stages import fix_cuts

    fix_cuts(runner, settings, count)
    assert runner.objective.findings.stages is not None
    users = decode_plan(runner.objective.findings.stages).users(runner.model)
    return [size_of(parameter for name, parameter in runner.model.named_parameters() if stage in users[name]) for stage in range(count)]


def _bytes_per_sample(runner: Runner, plan: JobPlan, repeats: dict[nn.Module, int]) -> int:
    """Compares two sizes of batches, because the backward pass also saves weights. Batch normalization needs two samples."""

    def measure(count: int) -> int:
        own: BatchSpec = {"split": "train", "ids": [0] * count}
        batch = runner.batch(plan["batch"]).part(0, count) if runner.data is None else runner.batch(own)
        return saved_bytes(partial(runner.compute, batch, {"ids": []}, training=True), repeats)

    return 0 if runner.data is None and plan["batch"]["count"] < 3 else max(0, measure(3) - measure(2))


def _shrink(model: nn.Module) -> dict[int, int]:
    """Replaces the parameters with small zeros. Returns the sizes for which those of their dimensions stand."""
    large = sorted({size for parameter in model.parameters() for size in parameter.shape if size > _MAX_KEPT_SIZE})
    small = {size: _MAX_KEPT_SIZE + 1 + index for index, size in enumerate(large)}
    for parameter in model.parameters():
        replace_data(parameter, torch.zeros([small.get(size, size) for size in parameter.shape], dtype=parameter.dtype))
    return {miniature: size for size, miniature in small.items()}
