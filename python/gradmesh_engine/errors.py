"""Turns exceptions into the replies that tell the node what failed and whether a retry can help."""

import logging
import os
import re
import traceback
from collections.abc import Callable
from typing import Any, Literal, NotRequired, TypedDict

import torch

from .full_disk import disks

# training/spec/failure-message.ts knows the error of a full disk by this.
_FULL_DISK = "; a file system of this machine is full"
_HOST_FULL = re.compile(r"out of memory|can't allocate memory")
_DRIVER_ERROR = r"((CUDA|HIP)( driver)? error|Triton Error \[(CUDA|HIP)\]):"
# A device-side assertion is a mistake in the model or its data, such as an index that is out of range.
_DEVICE_FAILURE = re.compile(
    rf"{_DRIVER_ERROR}(?!.{{0,30}}(device-side assert triggered|invalid device ordinal))|(CUDNN|CUBLAS|HIPBLAS)_STATUS"
)
# These are the errors for `cuda:1`, and for a quantized model that `device_map="auto"` cannot fit.
_NEEDS_MORE_GPUS = re.compile(r"invalid device ordinal|modules are dispatched on the CPU or the disk")
_LOST_WORKER = re.compile(r"DataLoader worker \(pid.*\) (is killed|exited unexpectedly)")
# A DataLoader raises a worker's error again with the worker's traceback as its message.
_WORKER_ERROR = re.compile(r"Caught \w+ in DataLoader worker process \d+\.\nOriginal Traceback")
_PRINTED_FRAME = re.compile(r'^  File "(.*)", line (\d+), in (.*)\n(?:  .*\n)*?(?=\S|  File )', re.MULTILINE)
_DEVICE_FULL = re.compile(rf"{_DRIVER_ERROR}.{{0,30}}out of memory|STATUS_\w*ALLOC(ATION)?_FAILED")

# On a trainer, its messages go to the job's log.
logger = logging.getLogger("gradmesh")


class UsageError(Exception):
    """The model's file or the job's settings are wrong. The message says how to fix them, so no traceback is shown."""


class IneligibleNodeError(Exception):
    """This node cannot run the job, but another one may."""


class AbortedError(Exception):
    """The generation has ended, or another part of the replica has died. The engine can join the next generation."""


class PeerLostError(BaseException):
    """The same has happened at a point from which this process cannot continue. A script's `except Exception` must not hide that."""


class JobStoppedError(BaseException):
    """The user has stopped the job. It is no `KeyboardInterrupt`, after which many scripts go on to write their final results."""


class UndonePass(TypedDict):
    """A script's inner loop has failed, and the arenas have the state before it."""

    # Whether the script could compute smaller micro-batches.
    canBeCut: bool
    # The size of the micro-batch that it was computing.
    samples: NotRequired[int]


class Failure(TypedDict):
    """The reply to a request that has failed."""

    kind: Literal["usage", "ineligible", "aborted", "lost", "resource", "exception"]
    message: str
    traceback: NotRequired[str]
    # Whether the resource that ran out is the memory of a GPU.
    isDeviceFull: NotRequired[bool]
    undone: NotRequired[UndonePass]


def log_to_node(notify: Callable[[str, Any], None]) -> None:
    """Sends the engine's messages to the job's log, where they are shown for every trainer."""

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            notify("warn" if record.levelno >= logging.WARNING else "info", record.getMessage())

    logger.handlers = [Handler()]
    logger.propagate = False
    logger.setLevel(logging.INFO)


def is_device_full(error: BaseException) -> bool:
    """Whether a GPU has run out of memory. PyTorch raises a plain RuntimeError if the host has."""
    return isinstance(error, torch.cuda.OutOfMemoryError) or (isinstance(error, RuntimeError) and bool(_DEVICE_FULL.search(str(error))))


def is_device_faulty(error: BaseException) -> bool:
    """Whether a GPU has failed, so that its memory cannot be trusted."""
    return isinstance(error, RuntimeError) and bool(_DEVICE_FAILURE.search(str(error))) and not is_device_full(error)


def is_lost_worker(error: BaseException) -> bool:
    """Whether a DataLoader reports that one of its workers has died."""
    return isinstance(error, RuntimeError) and bool(_LOST_WORKER.match(str(error)))


def describe_error(error: BaseException, source: str | None) -> Failure:
    """Returns the reply for an exception. Paths in the folder `source`, which holds the model's code, are shown relative to it."""
    if isinstance(error, UsageError) and error.__context__ is not None and disks.explains(error, source):
        return {"kind": "usage", "message": f"{error}{_FULL_DISK}"}
    if isinstance(error, UsageError) and _WORKER_ERROR.match(str(error)):
        return {"kind": "usage", "message": _original_error(error)[0].partition(": ")[2].strip()}
    if isinstance(error, UsageError | IneligibleNodeError):
        return {"kind": "usage" if isinstance(error, UsageError) else "ineligible", "message": str(error)}
    if isinstance(error, AbortedError):
        return {"kind": "aborted", "message": "the replica's computation was interrupted"}
    if isinstance(error, PeerLostError):
        message = str(error) or "another trainer of the replica was lost at a point from which this one cannot continue"
        return {"kind": "lost", "message": message}
    report = traceback.TracebackException.from_exception(error)
    # The engine's own frames lead to the model's code. They are of interest only if there is no other.
    prefix = f"{source}{os.sep}"
    own = [frame for frame in report.stack if frame.filename.startswith(prefix)]
    if own:
        del report.stack[: report.stack.index(own[0])]
    text = "".join(report.format()).replace(prefix, "")
    cause, worker_frames = _original_error(error)
    own += [frame for frame in worker_frames if frame.filename.startswith(prefix)]
    summary = " ".join(cause.replace(prefix, "").split())[:1000]
    calls = " > ".join(f"{frame.filename.removeprefix(prefix)}:{frame.lineno} in {frame.name}" for frame in own[-6:])
    is_resource = isinstance(error, MemoryError | torch.cuda.OutOfMemoryError) or (
        isinstance(error, RuntimeError) and bool(_HOST_FULL.search(summary) or _DEVICE_FAILURE.search(summary))
    )
    message = f"{summary} ({calls})" if calls else summary
    if isinstance(error, FileNotFoundError) and isinstance(error.filename, str) and not os.path.isabs(error.filename.removeprefix(prefix)):
        message += "; a file that .gitignore lists travels with a job only if .meshignore has a line !PATH for it"
    if _NEEDS_MORE_GPUS.search(summary):
        message += '; each trainer sees one GPU, as "cuda", so a model that needs several takes --shard, --pipeline or mesh run'
    is_transient = is_resource or is_lost_worker(error) or is_device_full(error)
    if not is_transient and disks.explains(error, source):
        message += _FULL_DISK
    return Failure(kind="resource" if is_transient else "exception", message=message, traceback=text, isDeviceFull=is_device_full(error))


def _original_error(error: BaseException) -> tuple[str, list[traceback.FrameSummary]]:
    """Returns the type and the message of an error, and its frames in the DataLoader's worker if it was raised in one."""
    message = str(error)
    last_traceback = message.rpartition("Traceback (most recent call last):\n")[2]
    frames = list(_PRINTED_FRAME.finditer(last_traceback))
    if not _WORKER_ERROR.match(message) or not frames:
        return f"{type(error).__name__}: {message}", []
    return last_traceback[frames[-1].end() :], [traceback.FrameSummary(frame[1], int(frame[2]), frame[3]) for frame in frames]


def examples(names: list[str], limit: int = 5) -> str:
    return ", ".join(f"'{name}'" for name in names[:limit]) + (", …" if len(names) > limit else "")
