"""Finds out whether the trainers have the same data, also if the script changes them from one epoch to the next."""

import json
from collections.abc import Callable
from typing import Any

from ..data.fingerprint import Fingerprint, count_differences, repeatable_part
from ..errors import IneligibleNodeError, logger
from .samples import Samples

Agree = Callable[[str, Any], tuple[Any, bool]]
OTHER_SAMPLES = (
    "the script's loader gives other samples on this node than on the one that checked it; "
    "install the same packages and files on both, sort lists of files, and seed random splits"
)


class DataCheck:
    """Compares a fingerprint with that of the job's first trainer. Once the data have changed, the shared state has the current one."""

    def __init__(self, is_asynchronous: bool) -> None:
        self._is_asynchronous = is_asynchronous
        # For the shared state: the latest fingerprint and the run's digest as JSON, unless the data are those of the first epoch.
        self.changed: str | None = None
        # The run has this digest, which covers only what is exactly equal on all machines.
        self.digest = ""
        self._own: Fingerprint | None = None
        self._first: dict[str, Any] = {}
        self._epoch = 0
        self._is_due = False

    def begin_epoch(self, samples: Samples, epoch: int, agree: Agree) -> None:
        """Reads a few samples."""
        previous, own = self._own, samples.fingerprint(epoch)
        self._epoch = epoch
        if previous is not None and not _differ(previous, own):
            if self.changed is not None:
                self._note_change()
            return
        self._own = own = repeatable_part(own, samples.fingerprint(epoch))
        if previous is not None:
            self._note_change()
            return
        self.digest = samples.digest_of(([[mark for mark in marks if isinstance(mark, str)] for marks in own],), [])
        stored = None if self.changed is None else json.loads(self.changed)
        if stored is not None and (stored["epoch"] != epoch or samples.has_state or not _differ(stored["fingerprint"], own)):
            self.digest = stored["digest"]
        self._first, is_first = agree("data", {"epoch": epoch, "fingerprint": own, "digest": self.digest})
        if self._first["epoch"] == epoch and _differ(self._first["fingerprint"], own):
            raise IneligibleNodeError(OTHER_SAMPLES)
        if is_first and any(None in marks for marks in own):
            samples.summary.append("data: some values differ each time that a sample is read, so the trainers cannot compare those")
        self._is_due = True

    def load(self, changed: str | None) -> None:
        self.changed, self._is_due = changed, True

    def before_step(self, samples: Samples) -> None:
        """Compares the data in a later epoch than the job's first. Only now is a new trainer sure to have the state of the others."""
        is_due, self._is_due = self._is_due, False
        if not is_due or self._own is None:
            return
        shared = self._first if self.changed is None else json.loads(self.changed)
        # In an asynchronous job, or a run that resumes after its end, the state may be that of another epoch.
        if shared["epoch"] != self._epoch and (self.changed is not None or self._is_asynchronous):
            return
        if not _differ(shared["fingerprint"], self._own):
            return
        if self.changed is None:
            raise IneligibleNodeError(OTHER_SAMPLES)
        # A stream that resumes from its state compares the samples at that place.
        if not samples.has_state:
            logger.warning(
                f"the data of epoch {self._epoch + 1} differ between trainers, or from those before a resume; "
                "draw them at the start of each epoch from its number, the global generators or attached objects"
            )

    def _note_change(self) -> None:
        self.changed = json.dumps({"epoch": self._epoch, "fingerprint": self._own, "digest": self._first["digest"]})


def _differ(first: Fingerprint, second: Fingerprint) -> bool:
    """A single sample may differ through a rare transform that seeds itself."""
    return count_differences(first, second) >= min(2, len(first))
