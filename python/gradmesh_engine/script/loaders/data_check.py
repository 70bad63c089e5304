"""Finds out whether the trainers have the same data, also if the script changes them from one epoch to the next."""

import contextlib
import json
from collections.abc import Callable
from typing import Any

from ...data.fingerprint import Fingerprint, count_differences, repeatable_part
from ...differences import report_difference
from ...errors import IneligibleNodeError
from .samples import Samples

Agree = Callable[[str, Any], tuple[Any, bool]]
OTHER_SAMPLES = (
    "the script's loader gives other samples on this node than on the one that checked it; "
    "install the same packages and files on both, sort lists of files, and seed random splits"
)


class DataCheck:
    """Compares a fingerprint with that of the job's first trainer. Once the data have changed, the shared state has the current one.

    Args:
        has_own_state: Whether the script has attached objects on which its samples could depend, such as a curriculum.
    """

    def __init__(self, is_asynchronous: bool, has_own_state: bool) -> None:
        self._is_asynchronous, self._has_own_state = is_asynchronous, has_own_state
        # The run's digest covers only what is exactly equal on all machines.
        self.digest = ""
        self._samples: Samples | None = None
        self._epoch = 0
        self._own: Fingerprint = []
        # What the job's first trainer has found, and what the latest loaded state has said.
        self._first: dict[str, Any] = {}
        self._loaded: dict[str, Any] | None = None
        self._is_due = False

    def begin_epoch(self, samples: Samples, epoch: int, is_midway: bool, agree: Agree) -> None:
        """Reads a few samples. `is_midway` says that the epoch has had steps without this trainer."""
        self._samples, self._epoch = samples, epoch
        if self._first:
            if not samples.has_state:
                self._own = self._read(lambda: samples.fingerprint(epoch))
            return
        own = self._own = repeatable_part(samples.fingerprint(epoch), samples.fingerprint(epoch))
        self.digest = samples.digest_of([[mark for mark in marks if isinstance(mark, str)] for marks in own])
        loaded = self._loaded
        if loaded is not None and (loaded["epoch"] != epoch or not _differ(loaded.get("fingerprint", own), own)):
            self.digest = loaded["digest"]
        self._first, is_first = agree("data", {"epoch": epoch, "fingerprint": own, "digest": self.digest, "hasChanged": loaded is not None})
        if is_first and any(None in marks for marks in own):
            samples.summary.append("data: some values differ each time that a sample is read, so the trainers cannot compare those")
        may_have_changed = is_midway and (self._has_own_state or (loaded is not None and not samples.has_state))
        if self._first["epoch"] == epoch and not may_have_changed and _differ(self._first["fingerprint"], own):
            raise IneligibleNodeError(OTHER_SAMPLES)
        self._is_due = True

    def changes(self) -> str | None:
        """Returns the part of the shared state, unless the data are those with which the run has begun."""
        samples = self._samples
        if samples is None:
            return None if self._loaded is None else json.dumps(self._loaded)
        state = {"epoch": self._epoch, "digest": self._first["digest"]}
        if samples.has_state:
            # Its bookmarks have fingerprints.
            return json.dumps(state)
        current = self._own
        if samples.read_again is not None:
            # The script may have closed its files after its last step. A dataset that is still needed fails again in the next one.
            with contextlib.suppress(Exception):
                current = self._read(samples.read_again)
        if self._first["hasChanged"] or _differ(self._first["fingerprint"], current):
            return json.dumps(state | {"fingerprint": current})
        return None

    def load(self, changes: str | None) -> None:
        self._loaded = None if changes is None else json.loads(changes)
        self._is_due = True

    def before_step(self) -> None:
        """Compares the data with the loaded state. Only now is a new trainer sure to have that of the others."""
        samples, is_due, self._is_due = self._samples, self._is_due, False
        if not is_due or samples is None:
            return
        shared = self._loaded or self._first
        # In an asynchronous job, or a run that resumes after its end, the state may be that of another epoch.
        if shared["epoch"] != self._epoch and (self._loaded is not None or self._is_asynchronous):
            return
        expected = shared.get("fingerprint", self._own)
        if not _differ(expected, self._own) or (samples.read_again is not None and not _differ(expected, samples.read_again())):
            return
        if self._loaded is None and (samples.read_again is not None or not self._has_own_state):
            raise IneligibleNodeError(OTHER_SAMPLES)
        if self._has_own_state and samples.seeks_slowly:
            report_difference(
                "a new trainer's stream begins with other samples; that is harmless only if attached objects have changed them"
            )
            return
        report_difference(
            f"the data of epoch {self._epoch + 1} differ between trainers, or from those before a resume; "
            "draw them at the start of each epoch from its number, the global generators or attached objects"
        )

    def _read(self, read: Callable[[], Fingerprint]) -> Fingerprint:
        found = read()
        return found if found == self._own else repeatable_part(found, read())


def _differ(first: Fingerprint, second: Fingerprint) -> bool:
    """A single sample may differ through a rare transform that seeds itself."""
    return count_differences(first, second) >= min(2, len(first))
