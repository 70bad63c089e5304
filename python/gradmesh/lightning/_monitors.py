"""Lets the main trainer's metrics decide for Lightning's callbacks, if each trainer validates a replica of its own."""

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from typing import Any

from gradmesh_engine.compat import lightning as compat
from gradmesh_engine.compat.patching import replaced
from gradmesh_engine.interface import Job, MainWrites

from .._adapters.common import report_lost_best
from .._adapters.own_code import assigned_names, mentioned_names, reached_methods
from ._checks import hook_owners

_METRICS_OF_TRAINER = {"callback_metrics", "logged_metrics", "progress_bar_metrics"}


class Monitors:
    """A stop is a validation's if it comes from the validation loop, or from a hook at the end of an epoch that reads the metrics."""

    def __init__(self, trainer: Any, job: Job, writes: MainWrites) -> None:
        self._trainer = trainer
        self._job = job
        self._writes = writes
        self._monitors = compat.monitoring_callbacks(trainer)
        self._has_validated = False
        self._was_main = False

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        loop = self._trainer.fit_loop.epoch_loop
        with contextlib.ExitStack() as changes:
            changes.enter_context(replaced(loop.val_loop, run=functools.partial(self._validate, loop.val_loop.run)))
            changes.enter_context(replaced(loop, update_lr_schedulers=functools.partial(self._schedule, loop.update_lr_schedulers)))
            for owner in hook_owners(self._trainer):
                if owner in self._monitors or _stops_by_metrics(owner):
                    hook = functools.partial(self._end_epoch, owner, owner.on_train_epoch_end)
                    changes.enter_context(compat.redirecting_hook(owner, "on_train_epoch_end", hook))
            yield

    def forget_lost_checkpoints(self) -> None:
        """The previous main trainer may have died before its best checkpoint had left its machine."""
        was_main, self._was_main = self._was_main, self._job.trainer.is_main
        for callback in self._monitors if self._was_main and not was_main else []:
            path = getattr(callback, "best_model_path", "")
            if path and "://" not in path and not os.path.exists(path):
                report_lost_best(path)
                compat.forget_best(callback)

    def _validate(self, run: Callable[[], object]) -> None:
        # Hooks and schedulers fail without the metrics of at least one validation.
        if not (self._job.trainer.has_outdated_weights() and self._has_validated):
            self._has_validated = True
            self._decide(run)

    def _end_epoch(self, owner: Any, hook: Callable[..., None], *args: Any) -> None:
        if not (owner in self._monitors and self._job.trainer.has_outdated_weights()):
            self._decide(functools.partial(hook, *args))

    def _schedule(self, update: Callable[..., None], interval: str, update_plateau_schedulers: bool) -> None:
        if not (interval == "epoch" and update_plateau_schedulers and self._job.trainer.has_outdated_weights()):
            update(interval, update_plateau_schedulers=update_plateau_schedulers)

    def _decide(self, run: Callable[[], object]) -> None:
        trainer = self._trainer
        had_stopped = trainer.should_stop

        def validate() -> bool:
            with self._writes.of_scored_weights():
                run()
            return bool(trainer.should_stop) and not (had_stopped or self._job.trainer.has_outdated_weights())

        self.forget_lost_checkpoints()
        trainer.should_stop = self._job.scores.decide(validate) or had_stopped


def _stops_by_metrics(owner: Any) -> bool:
    methods = reached_methods([owner], ["on_train_epoch_end"])
    reads_metrics = any(_METRICS_OF_TRAINER & mentioned_names(method) for method in methods)
    return reads_metrics and any("should_stop" in assigned_names(method) for method in methods)
