"""Connects Lightning's loop over a validation's batches with their division among the trainers."""

import functools
from collections.abc import Callable, Iterator
from typing import Any

from gradmesh_engine.compat import lightning as compat
from gradmesh_engine.interface import Job
from gradmesh_engine.user_functions import signature_of

from .._adapters.common import shares_effects
from .._adapters.own_code import assigned_names, mentioned_names, own_classes, own_methods, reached_methods, uses_of_argument
from .._adapters.validation import DividedPass, Validations
from ._checks import hook_owners
from ._loaders import NO_SAMPLES, StandIn
from ._logs import LogRecorder

_BATCH_END = "on_validation_batch_end"


def may_divide(trainer: Any) -> bool:
    """Whether batches may be computed ahead of the hooks around them."""
    module = trainer.lightning_module
    if not shares_effects():
        return _only_logs(trainer)
    owners = _batch_hook_owners(trainer)
    if any("on_validation_batch_start" in own_methods(owner) for owner in owners):
        return False
    everything = [*owners, *module.modules()]
    assigned = set().union(*map(assigned_names, reached_methods(everything, [_BATCH_END])))
    read = set().union(*map(mentioned_names, reached_methods(everything, ["validation_step", "forward"])))
    return not assigned & read and "dataloader_iter" not in signature_of(module.validation_step).parameters


class DividedValidation:
    """`run_step` is the stock strategy's `validation_step`."""

    def __init__(self, trainer: Any, job: Job, recorder: LogRecorder, run_step: Callable[..., Any]) -> None:
        self._trainer = trainer
        self._recorder = recorder
        self._run_step = run_step
        owners = [owner for owner in hook_owners(trainer) if own_classes(owner)]
        skipped = [trainer, *trainer.loggers, *recorder.metrics.by_path.values(), *recorder.metrics.collections]
        self._validations = Validations(job, trainer.lightning_module, owners, skipped, trainer.strategy.root_device.type)
        self._pass: DividedPass | None = None
        self._remaining = 0
        self._needs_batches = any(isinstance(callback, compat.callbacks.ThroughputMonitor) for callback in trainer.callbacks)
        self._needs_outputs = False
        for owner in _batch_hook_owners(trainer):
            if _BATCH_END in own_methods(owner):
                position = 2 if isinstance(owner, compat.callbacks.Callback) else 0
                self._needs_outputs |= bool(uses_of_argument(owner.on_validation_batch_end, position))
                self._needs_batches = True

    def batches(self, stand_in: StandIn) -> Iterator[Any]:
        trainer = self._trainer
        loaders = compat.validation_loaders(trainer)
        # With a loader that has no length, Lightning asks for each batch before it computes the previous one.
        is_divided = compat.validates_in_sequence(trainer) and all(isinstance(loader, StandIn) for loader in loaders)
        if not (is_divided and (shares_effects() or list(trainer.num_val_batches) == [len(stand_in)])):
            batches: Iterator[Any] = iter(stand_in.loader)
            return batches
        return self._divided(stand_in.loader, loaders.index(stand_in))

    def _divided(self, loader: Any, loader_index: int) -> Iterator[Any]:
        self._remaining = self._trainer.num_val_batches[loader_index]
        placeholder = None if self._needs_batches else NO_SAMPLES
        self._pass = DividedPass(self._validations, loader, self._remaining, functools.partial(self._compute, loader_index), placeholder)
        yield from self._pass.batches
        self._pass = None

    def step(self, *args: Any, **kwargs: Any) -> Any:
        if self._pass is None:
            return self._run_step(*args, **kwargs)
        output = self._pass.step(functools.partial(self._run_step, *args, **kwargs), self._replay)
        self._remaining -= 1
        if self._remaining == 0:
            self._pass.finish()
            self._pass = None
        return output

    def _compute(self, loader_index: int, number: int, batch: Any) -> Any:
        batch = compat.to_device(self._trainer.strategy, batch, loader_index)
        with self._recorder.recording(is_ahead=True):
            output = self._run_step(*compat.validation_arguments(self._trainer, batch, number, loader_index))
        return self._recorder.entries(batch), output if self._needs_outputs else None

    def _replay(self, result: Any) -> Any:
        entries, output = result
        self._recorder.log(entries)
        return output


def _batch_hook_owners(trainer: Any) -> list[Any]:
    return [owner for owner in hook_owners(trainer) if not isinstance(owner, compat.callbacks.ProgressBar)]


def _only_logs(trainer: Any) -> bool:
    """Whether a validation step can have no effect on the metrics but through `self.log`."""
    module = trainer.lightning_module
    if any(kind.__module__.startswith("torchmetrics.") for layer in module.modules() for kind in type(layer).__mro__):
        return False
    owners = hook_owners(trainer)
    return not any(compat.has_own_hook(owner, lambda name: name.startswith(("on_", "transfer_batch"))) for owner in owners)
