"""Reads the events that site/emulated_device.py logs, and counts them for each process and step."""

import json
import os
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Event:
    # One of sync, upload, download, nccl, race, empty_cache and step.
    kind: str
    # For a step, this is the peak memory of the process's first GPU so far.
    size_bytes: int
    detail: str
    # The innermost line of Python outside of PyTorch, such as `script/job.py:12`.
    line: str
    thread: str


@dataclass(frozen=True)
class Counts:
    """What a process has asked of its GPUs during some time."""

    events: list[Event]

    def of_kind(self, kind: str) -> list[Event]:
        return [event for event in self.events if event.kind == kind]

    def _bytes(self, kind: str) -> int:
        return sum(event.size_bytes for event in self.of_kind(kind))

    @property
    def waits(self) -> int:
        """How often the host has waited for a GPU."""
        return len(self.of_kind("sync"))

    @property
    def stalls(self) -> list[str]:
        """The lines that have waited in a thread that launches the model's kernels, and not in one of the engine's own."""
        return [event.line for event in self.of_kind("sync") if not event.thread.startswith("gradmesh-")]

    @property
    def uploaded_bytes(self) -> int:
        return self._bytes("upload")

    @property
    def downloaded_bytes(self) -> int:
        return self._bytes("download")

    @property
    def nccl_bytes(self) -> int:
        return self._bytes("nccl")

    @property
    def races(self) -> list[str]:
        """Describes each use of memory on two streams that nothing orders."""
        return [f"{event.detail} ({event.line})" for event in self.of_kind("race")]


@dataclass(frozen=True)
class ProcessLog(Counts):
    """The counts of a whole process. Its name has its visible GPUs and its process id, such as `gpu01-4711`."""

    name: str

    @property
    def steps(self) -> list[Counts]:
        """The counts of each step. An optimizer's `step()` ends a step, and so does `torch.cuda.nvtx.mark("")`."""
        steps = []
        start = 0
        for index, event in enumerate(self.events):
            if event.kind == "step":
                steps.append(Counts(self.events[start:index]))
                start = index + 1
        return steps

    @property
    def peak_bytes(self) -> int:
        """The most memory that the process had on its first GPU up to its last step."""
        return max((event.size_bytes for event in self.of_kind("step")), default=0)


def read_logs(folder: Path) -> list[ProcessLog]:
    logs = []
    for path in sorted(folder.glob("*.jsonl")):
        events = [Event(*json.loads(line)) for line in path.read_text().splitlines()]
        logs.append(ProcessLog(events, path.stem))
    return logs


def take_logs() -> list[ProcessLog]:
    """On a machine: deletes all logs, and returns those of the processes that have taken steps."""
    folder = Path(os.environ["EMULATED_LOG"])
    logs = [log for log in read_logs(folder) if log.steps]
    for path in folder.glob("*.jsonl"):
        path.unlink()
    return logs
