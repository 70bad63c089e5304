"""Synchronizes a script's batch normalization if it asks for that, or if that proves faster than taking turns with whole batches.

The job does not try to synchronize if the passes are very short, if the program accumulates batches or is compiled, or if a layer has its
own `forward` or inputs of varying shape.
"""

import contextlib
import math
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn

from ...compat.torch import BatchNorm, has_compiled
from ...differences import report_difference
from ...errors import logger
from ...model.sync_batch_norm import Allreduce, SyncBatchNorm, can_synchronize
from ..loaders.samples import StepLayout

# Each way is timed in this many steps, of which the fastest counts.
_TIMED_STEPS = 3
# No link is fast enough for a model whose whole batch takes less than this, in all or for each layer.
_MIN_SECONDS = 0.02
_MIN_SECONDS_PER_LAYER = 0.001


class _Times:
    """The durations of a step's computation on one group of trainers, in seconds."""

    def __init__(self, trainers: int, layers: int) -> None:
        self.trainers = trainers
        self.whole: list[float] = []
        self.cut: list[float] = []
        self._least = max(_MIN_SECONDS, layers * _MIN_SECONDS_PER_LAYER)

    @property
    def pays(self) -> bool | None:
        """Whether cut batches are faster, once that is known."""
        if min(self.whole, default=math.inf) < self._least:
            return False
        if len(self.cut) < _TIMED_STEPS:
            return None
        return min(self.cut) < min(self.whole)

    @property
    def wants_cut(self) -> bool:
        return len(self.whole) >= _TIMED_STEPS and self.pays is not False


class Normalization:
    """Both ways give the result of one process, so the trainers may choose anew in each step, and store nothing.

    Attributes:
        is_chosen: Whether the trainers have chosen to cut the current step's batch.
        is_rejected: Whether they know that they cannot, or that it does not pay.
    """

    def __init__(self, model: nn.Module) -> None:
        self.is_chosen = False
        self.is_rejected = False
        self._model = model
        self._layers = {layer for layer in model.modules() if isinstance(layer, BatchNorm)}
        self._is_possible = bool(self._layers) and all(map(can_synchronize, self._layers))
        self._synchronized: SyncBatchNorm | None = None
        # Each call of a layer in the first pass, with the shape of its input for one sample.
        self._first_calls: list[tuple[Any, ...]] | None = None
        self._times = _Times(0, 0)
        self._started = 0.0
        # The latest step's number and duration.
        self._latest: tuple[int, float] | None = None

    def skip_choice(self) -> None:
        self.is_chosen = False
        self.is_rejected = True

    def choose(self, allreduce: Allreduce, step: int, trainers: int, *, can_cut: bool, is_main: bool) -> None:
        """Each trainer with samples calls it before it computes. They cut the batch only if all of them want to."""
        was_cut = self.is_chosen
        is_new = self._times.trainers != trainers
        timed_step, seconds = self._latest or (None, 0)
        is_able = self._is_possible and can_cut and not has_compiled()
        own = [1, is_new, is_able, self._times.wants_cut, timed_step == step - 1, seconds]
        present, new, able, willing, timed, total = allreduce(torch.tensor(own, dtype=torch.float64, device="cpu")).tolist()
        self._started = time.perf_counter()
        self.is_chosen = able == willing == trainers and new == 0
        if present != trainers:
            # The batch has fewer samples than that, or the group has changed.
            self.is_rejected = is_new and not math.isnan(present)
            return
        if new > 0:
            self._times = _Times(trainers, len(self._layers))
        elif timed == trainers == able and self._times.pays is None:
            self._add_time(total, was_cut=was_cut, is_main=is_main)
        self.is_rejected = able < trainers or self._times.pays is False

    def _add_time(self, total: float, *, was_cut: bool, is_main: bool) -> None:
        times = self._times
        if was_cut:
            times.cut.append(total / times.trainers)
        else:
            times.whole.append(total)
        if times.pays and is_main:
            logger.info(
                f"batch normalization is synchronized, so {times.trainers} trainers compute a batch in {1000 * min(times.cut):.0f} ms "
                f"instead of {1000 * min(times.whole):.0f} ms; with --local-batch-norm, each would normalize its own part without "
                "waiting, as under DDP"
            )

    def end_share(self, step: int, fullness: float) -> None:
        """`fullness` is the size of the step's batch relative to the usual one."""
        self._latest = (step, (time.perf_counter() - self._started) / fullness)

    @contextlib.contextmanager
    def computing(
        self, layout: StepLayout, samples: int, allreduce: Allreduce | None, weight: Callable[[], float], *, is_trial: bool
    ) -> Iterator[None]:
        """Encloses the script's code for a micro-batch. `allreduce` is None in a trial, and may be on a job's only trainer."""
        is_cut = allreduce is not None and (self.is_chosen or layout.syncs_batch_norm)
        is_watched = is_trial or self.is_chosen or not self.is_rejected
        with contextlib.ExitStack() as changes:
            if is_watched and self._is_possible:
                changes.enter_context(self._watching(samples, weight, is_cut=is_cut))
            if is_cut and allreduce is not None:
                self._synchronized = layers = self._synchronized or SyncBatchNorm(self._model)
                layers.allreduce = lambda values: _sum_or_own(allreduce, values)
                # The job multiplies this trainer's gradients by its weight only afterwards.
                layers.loss_scale = 1 / (weight() or 1)
                layers.install()
                changes.callback(layers.remove)
            yield

    @contextlib.contextmanager
    def _watching(self, samples: int, weight: Callable[[], float], *, is_cut: bool) -> Iterator[None]:
        """With padding, or with calls that depend on the samples, the parts of a batch do not have the statistics of the whole."""
        calls: list[tuple[Any, ...]] = []

        def note(layer: nn.Module, inputs: Any) -> None:
            if torch.compiler.is_compiling() or not isinstance(layer, BatchNorm):
                return
            if layer in self._layers and inputs:
                calls.append((layer, len(inputs[0]) / samples, inputs[0].shape[1:]))
            else:
                self._is_possible = False

        with nn.modules.module.register_module_forward_pre_hook(note):
            yield
        if self._first_calls is None:
            self._first_calls = calls
        if calls != self._first_calls or weight() == 0:
            self._is_possible = False
        if is_cut and not self._is_possible:
            report_difference(
                "a part of a batch had other shapes than the earlier ones or no loss, so its batch normalization may have differed from "
                "one process's; the later batches are not cut"
            )


def _sum_or_own(allreduce: Allreduce, values: torch.Tensor) -> torch.Tensor:
    """An interrupted sum gives NaN, at which a model may raise an error. The trainer discards that attempt."""
    total = allreduce(values.cpu())
    return values.clone() if total.isnan().all() else total.to(values.device)
