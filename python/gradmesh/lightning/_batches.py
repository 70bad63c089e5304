"""Gives `training_step` its samples as `on_train_batch_start` has left them.

If the changed batch no longer has one row for each sample, the trainers take turns. Where they cannot, the hook runs again on each
trainer's own samples. If batches accumulate, a hook may change them only if it changes the first one.
"""

import contextlib
from typing import Any

from gradmesh_engine.compat import lightning as compat
from gradmesh_engine.interface import Computation, Job, Step, UsageError, report_difference

from ._batch_rows import BatchContents, copy_of, has_graph, have_same_form, rows_of
from ._hooks import uses_batch

HOOK = "on_train_batch_start"


class HookedBatches:
    """The hooks run on every trainer with the whole batch, and each trainer then computes its rows of that.

    Where a trainer has no such rows, the hooks that use the batch run on its own samples, as they would on those of a process under DDP.

    Args:
        has_whole_batches: Whether Lightning's loop gets the real batches. It cannot with a stream or an asynchronous strategy.
    """

    def __init__(self, strategy: Any, job: Job, has_whole_batches: bool) -> None:
        self._strategy = strategy
        self._job = job
        self._has_whole_batches = has_whole_batches
        self._module = strategy.lightning_module
        self._trainer = self._module.trainer
        self._owners = [owner for owner in (*self._trainer.callbacks, self._module) if uses_batch(owner, HOOK)]
        self.has_hooks = bool(self._owners)
        # The batches that the hooks have had, by their index in the step.
        self._batches: dict[int, Any] = {}
        # Whether they have changed the step's first batch.
        self.is_changed = False
        self._contents: BatchContents | None = None
        self._muted = contextlib.ExitStack()

    def close(self) -> None:
        self._muted.close()
        self._batches = {}

    def before_hooks(self, batch: Any, index: int) -> Any:
        """Returns what Lightning passes to its hooks for the step's batch with this index."""
        self._contents = None
        if index == 0:
            self._batches, self.is_changed = {}, False
        if not self._has_whole_batches or index in self._batches:
            for owner in self._owners:
                self._muted.enter_context(compat.redirecting_hook(owner, HOOK, lambda *_: None))
            return self._batches.get(index, batch)
        if self._owners:
            self._batches[index], self._contents = batch, BatchContents(batch)
        return batch

    def after_hooks(self, step: Step) -> None:
        self._muted.close()
        if self._contents is None or not self._contents.has_changed():
            return
        if step.is_complete:
            report_difference(
                f"{HOOK} changes only a later one of a step's accumulated batches, which the trainers have computed with the first; "
                "do that in on_after_batch_transfer, or use mesh python",
            )
        self.is_changed = True

    def prepare_step(self, step: Step) -> None:
        """All batches of a step are computed at once, so hooks that change them have to run ahead."""
        sizes = self._job.batch_sizes(step)
        for number, index in enumerate(range(0, len(sizes), self._job.ranks or 1)):
            if index > 0:
                self._batches[index] = self._run_hooks(compat.to_device(self._strategy, self._job.whole_batch(step, index)), number)
            try:
                rows_of(self._batches[index], sizes[index], slice(0))
            except ValueError:
                if self._job.ranks is None:
                    self._job.runner.keep_whole(f"{HOOK} changes a batch that cannot be divided afterwards")

    def for_training(self, computing: Computation, given: Any) -> Any:
        """Returns a micro-batch on the device, given what the loader has read for it."""
        batches = self._job.runner.latest_batches() if self.is_changed or self._is_only_batch else []
        own = computing.micro_batch.positions
        for index, whole in enumerate(batch.positions for batch in batches):
            if index not in self._batches or not whole.start <= own.start < own.stop <= whole.stop:
                continue
            batch = self._batches[index]
            # A backward pass frees the graph, and the step may be repeated.
            is_only_pass = not computing.step.is_trial and computing.step.attempts == 1
            if self.is_changed and own == whole and (is_only_pass or not has_graph(batch)):
                return copy_of(batch)
            with contextlib.suppress(ValueError):
                rows = rows_of(batch, len(whole), slice(own.start - whole.start, own.stop - whole.start))
                if self.is_changed or have_same_form(rows, given):
                    return rows
        batch = compat.to_device(self._strategy, given)
        if self.is_changed or not self._has_whole_batches:
            self._run_hooks(batch, computing.step.batch_index // (self._job.ranks or 1))
        return batch

    @property
    def _is_only_batch(self) -> bool:
        """Even a hook that only reads must see what is trained, which a random transform would change in a second pass."""
        return bool(self._batches) and self._trainer.accumulate_grad_batches == 1

    def _run_hooks(self, batch: Any, number: int) -> Any:
        index = self._trainer.fit_loop.batch_idx + number
        for owner in self._owners:
            if owner is not self._module:
                owner.on_train_batch_start(self._trainer, self._module, batch, index)
            elif owner.on_train_batch_start(batch, index) == -1:
                raise UsageError(f"{HOOK} ends the epoch at a batch that the job has begun; set limit_train_batches instead")
        return batch
