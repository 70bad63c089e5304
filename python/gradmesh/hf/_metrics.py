"""Reads and writes what the trainers of TRL and ms-swift measure in each batch, until they log it. A trainer may be of both kinds."""

import contextlib
from collections.abc import Iterator
from typing import Any

from gradmesh_engine.compat import swift, trl


class BatchMetrics:
    """A part of them has `lists` with a value for each batch, a number of `tokens`, and perhaps `sums` with their names and counts.

    Attributes:
        shared: The trainer's objects that this one keeps equal on all trainers.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._has_lists = trl.collects_metrics(trainer)
        # _generation.py joins only TRL's values.
        self.shared = [] if trl.keeps_completions(trainer) else [*filter(None, [swift.means_of(trainer)])]

    def __bool__(self) -> bool:
        return self._has_lists or bool(self.shared)

    @contextlib.contextmanager
    def collecting_apart(self, parts: list[dict[str, Any]]) -> Iterator[None]:
        """Appends what the trainer measures meanwhile to `parts`, instead of to its own values."""
        with swift.collecting_apart(self._trainer, parts) if self.shared else contextlib.nullcontext():
            with trl.collecting_apart(self._trainer, parts) if self._has_lists else contextlib.nullcontext():
                yield
            if not self._has_lists:
                parts.append({"lists": {}, "tokens": 0})

    def add(self, part: dict[str, Any]) -> None:
        if self.shared:
            part = swift.add_metrics(self._trainer, part)
        if self._has_lists:
            trl.add_metrics(self._trainer, part)

    def collected(self) -> dict[str, Any]:
        lists = trl.collected_metrics(self._trainer) if self._has_lists else {}
        return lists | ({"sums": swift.collected_sums(self._trainer)} if self.shared else {})

    def load(self, collected: dict[str, Any]) -> None:
        if self._has_lists:
            trl.load_metrics(self._trainer, collected)
        if self.shared:
            swift.load_sums(self._trainer, collected.get("sums", []))
