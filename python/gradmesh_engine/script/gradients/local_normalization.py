"""With `--local-batch-norm`, batch normalization uses the statistics of each trainer's own samples, as under DistributedDataParallel.

A layer that gets only one value for each channel uses its running statistics, and the job warns. A part consists of consecutive samples,
whereas DDP's sampler deals them out in turn. An epoch's short last batch is divided in pairs, so that no trainer normalizes a single
sample.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn

from ...compat.torch import BatchNorm
from ...differences import report_difference
from ...errors import logger
from ...model.modes import has_one_value_per_channel, using_running_statistics
from ...wording import ranks_flag
from ..loaders.samples import Samples, StepLayout
from ..loaders.whole_batches import MIN_NORMALIZED


class LocalNormalization:
    """The layers run as they are, whatever their class, except in a trial and on a single sample."""

    def __init__(self, model: nn.Module, is_enabled: bool) -> None:
        self._model = model
        self._is_enabled = is_enabled
        self._has_warned = False
        self._may_have_few = is_enabled and any(isinstance(layer, BatchNorm) for layer in model.modules())

    def look(self, replicas: int | None, samples: Samples, agree: Callable[[str, Any], tuple[Any, bool]]) -> None:
        """Warns if the trainers leave each other too few samples for their statistics."""
        layout, size = samples.layout, samples.size.batch_size
        if not self._may_have_few or replicas is None or replicas <= layout.batches or layout.syncs_batch_norm:
            return
        if size // replicas < MIN_NORMALIZED <= size // layout.batches:
            self._may_have_few = False
            if agree("few_normalized", True)[1]:
                logger.warning(
                    f"on {replicas} trainers, batch normalization sees {max(1, size // replicas)} samples at once, and fewer than "
                    f"{MIN_NORMALIZED} can lower the accuracy; pass --trainers {size // MIN_NORMALIZED}, or {ranks_flag(replicas)} for "
                    "whole batches"
                )

    def micro_batch(self, samples: int, layout: StepLayout, *, is_trial: bool) -> contextlib.AbstractContextManager[None]:
        """Encloses the script's code for a micro-batch."""
        if not self._is_enabled or layout.syncs_batch_norm:
            return contextlib.nullcontext()
        if is_trial:
            return _lending_statistics()
        return self._single_sample() if samples == 1 else contextlib.nullcontext()

    @contextlib.contextmanager
    def _single_sample(self) -> Iterator[None]:
        """A join or a failure can leave a trainer with one sample, for which a layer may raise an error."""
        with using_running_statistics(self._model, has_one_value_per_channel) as affected:
            yield
        if affected and not self._has_warned:
            self._has_warned = True
            report_difference(
                "a trainer had a single sample, so batch normalization used its running statistics; use a larger batch or fewer trainers"
            )


@contextlib.contextmanager
def _lending_statistics() -> Iterator[None]:
    """A layer without running statistics uses the batch's even in a trial, which would look like another coupling of the samples."""

    def lend(layer: nn.Module, inputs: Any) -> None:
        if isinstance(layer, BatchNorm) and layer.running_mean is None and inputs:
            like = inputs[0] if layer.weight is None else layer.weight
            layer.running_mean = torch.zeros(layer.num_features, dtype=like.dtype, device=like.device)
            layer.running_var = torch.ones_like(layer.running_mean)
            undo.callback(setattr, layer, "running_mean", None)
            undo.callback(setattr, layer, "running_var", None)

    with contextlib.ExitStack() as undo, nn.modules.module.register_module_forward_pre_hook(lend):
        yield
