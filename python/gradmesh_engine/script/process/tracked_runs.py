"""Lets all trainers of a job, and of the jobs that resume it, use the same runs in W&B, MLflow and TensorBoard."""

import json
import os
import time
import uuid
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ..job import Job

# This file in `job.output_dir` has the ids of the runs. A job that resumes gets that folder back.
RUNS_FILE = ".trackers.json"
# The trainer that was to create a run may have died.
_CREATION_SECONDS = 60
_POLL_SECONDS = 0.2


class TrackedRuns:
    """compat/trackers.py has the patches that use this.

    Args:
        agree: Returns the first value that any trainer has given under a name. None only asks.
    """

    def __init__(self, folder: str, agree: Callable[[str, Any], Any]) -> None:
        self._path = Path(folder, RUNS_FILE)
        self._agree = agree
        self._job: Job | None = None
        self._attachments = 0
        self._opened: Counter[str] = Counter()
        self._ids: dict[str, str] = {}

    def follow(self, job: Job) -> None:
        self._job = job
        self._attachments += 1

    @property
    def is_main(self) -> bool:
        return self._job is not None and self._job.trainer.is_main

    @property
    def has_trained(self) -> bool:
        return self._job is not None and (self._attachments > 1 or self._job.step > 0)

    def next_run(self, tracker: str, create: Callable[[], str]) -> tuple[str, bool]:
        """Returns the id of the run that the script is opening, and whether this process has created it."""
        return self._remembered(self._next_key(tracker), create)

    def is_first_writer(self, run_id: str) -> bool:
        return self._remembered(f"writer of {run_id}", lambda: uuid.uuid4().hex)[1]

    def _remembered(self, key: str, create: Callable[[], str]) -> tuple[str, bool]:
        stored = json.loads(self._path.read_text()) if self._path.exists() else {}
        known = stored.get(key) or self._created_elsewhere(key)
        created = None if known else create()
        self._ids[key] = known or self._agree(key, created)
        if key not in stored:
            self._store(stored | self._ids)
        return self._ids[key], self._ids[key] == created

    def _next_key(self, tracker: str) -> str:
        """A script may open its first run whenever it becomes the main trainer. Further ones are told apart by where it is."""
        place = tracker
        if self._opened[tracker] > 0 and self._job is not None:
            place = f"{tracker} {self._attachments} {self._job.step}"
        self._opened[place] += 1
        return f"{place} {self._opened[place]}"

    def _created_elsewhere(self, key: str) -> str | None:
        claim = uuid.uuid4().hex
        if self._agree(f"creator of {key}", claim) == claim:
            return None
        deadline = time.monotonic() + _CREATION_SECONDS
        while time.monotonic() < deadline:
            known = self._agree(key, None)
            if known is not None:
                return str(known)
            time.sleep(_POLL_SECONDS)
        return None

    def _store(self, ids: dict[str, str]) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        draft = self._path.with_suffix(f".{os.getpid()}")
        draft.write_text(json.dumps(ids))
        draft.replace(self._path)
