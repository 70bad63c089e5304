"""Lets the next main trainer write the files that the previous one may have taken with it."""

import contextlib
from collections.abc import Callable, Generator, Iterator
from typing import Any

from .job import Job
from .step import Step


class MainWrites:
    """Only the main trainer writes a framework's files, but the state of all trainers names them.

    Small files reach the other nodes before the next step is committed. Until then the weights stay as they are, so a trainer that becomes
    the main one meanwhile can write the same files. Each write must therefore be safe to repeat.
    """

    def __init__(self, job: Job) -> None:
        self._job = job
        self._pending: list[Callable[[], object]] = []

    def do(self, write: Callable[[], object]) -> None:
        """Calls `write` now on the main trainer, and on another one if it becomes that in time."""
        # In an asynchronous job, the other trainers are at other steps, and get new weights when they become the main one.
        if self._job.trainer.is_main or not self._job.is_asynchronous:
            self._pending.append(write)
        self.catch_up()

    @contextlib.contextmanager
    def of_scored_weights(self) -> Iterator[None]:
        """Encloses writes that no other replica can repeat, because they go with the score of the main trainer's weights."""
        earlier = len(self._pending)
        yield
        if self._job.scores.replicas_differ:
            del self._pending[earlier:]

    def catch_up(self) -> None:
        if self._job.trainer.is_main:
            pending, self._pending = self._pending, []
            for write in pending:
                write()

    def watch(self, step: Step) -> Step:
        """Makes the loop over a step catch up, because the main trainer can change before any of its micro-batches."""
        step.micro_batches = self._around(step, step.micro_batches)
        return step

    def _around(self, step: Step, micro_batches: Generator[Any]) -> Generator[Any]:
        with contextlib.closing(micro_batches):
            for batch in micro_batches:
                if not step.is_trial:
                    self.catch_up()
                yield batch
        self.catch_up()
        self._pending = []
