"""Runs a script under stock PyTorch and as a job, and judges the job."""

import contextlib
import gc
import itertools
import os
import re
import runpy
import signal
import sys
import tempfile
import traceback
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import numpy
from local_job import LocalJob, ScriptError

from .results import TOLERANCE, Tolerance, first_difference

_DISAGREEMENT = "the probes of the trainers differ"


@dataclass(frozen=True)
class Schedule:
    """What happens to a job.

    Attributes:
        events: Each is a number of steps and what follows them. `kill` ends the main trainer in the middle of a step, after another one
            has joined if it is alone. `join` adds a trainer, `replace` does both, and `resume` restarts the job from a checkpoint.
        split: `shard` or `pipeline`, with two parts. `trainers` then counts replicas.
    """

    trainers: int = 2
    events: tuple[tuple[int, str], ...] = ()
    split: str | None = None
    has_unequal_shares: bool = False


@dataclass(frozen=True)
class Outcome:
    """A job with stock's files is `right`, or `warned` if it has named a true cause for being slower. A `refused` one has stopped for one.

    The other kinds are failures: a `silent` difference, which no warning excuses, a `misleading` warning, any other error, and an
    `invalid` stock script.
    """

    kind: Literal["right", "warned", "refused", "silent", "misleading", "failed", "invalid"]
    detail: str = ""

    @property
    def is_acceptable(self) -> bool:
        return self.kind in ("right", "warned", "refused")


def compare(
    stock: str,
    port: str,
    schedule: Schedule,
    causes: Sequence[str] = (),
    ignored: str | None = None,
    tolerance: Tolerance = TOLERANCE,
    before: str | None = None,
    forks_stock: bool = True,
    **settings: object,
) -> Outcome:
    """Compares all files that two scripts write to their working directories.

    Args:
        causes: Patterns for the warnings and errors that are true of the script.
        ignored: A pattern for the paths of files, and of values in them, that are not compared.
        forks_stock: Whether the stock script needs a process of its own. A fork costs several times as much as a small script.
        before: A stock script that runs first in both directories.
        settings: Further settings of the job.
    """

    def is_true(message: str) -> bool:
        return any(re.search(cause, message.partition("\n")[0]) for cause in causes)

    with tempfile.TemporaryDirectory() as temporary:
        expected, actual = Path(temporary, "stock"), Path(temporary, "job")
        run_alone = run_in_fork if forks_stock else run_here
        error = (before and (run_alone(before, expected) or run_alone(before, actual))) or run_alone(stock, expected)
        if error is not None:
            return Outcome("invalid", error)
        try:
            warnings = run_job(port, schedule, actual, **settings)
        except (ScriptError, AssertionError) as failure:
            return Outcome("refused" if is_true(str(failure)) else "failed", str(failure))
        difference = first_difference(expected, actual, tolerance, ignored)
    if difference is not None:
        return Outcome("silent", "; ".join([difference, *warnings]))
    for warning in warnings:
        if not is_true(warning):
            return Outcome("misleading", warning)
    return Outcome("warned", warnings[0]) if warnings else Outcome("right")


def run_here(script: str, folder: Path) -> str | None:
    """Runs a script in a folder as `python` would. Returns its traceback if it fails."""
    folder.mkdir(exist_ok=True)
    path, cwd = folder.with_suffix(".py"), os.getcwd()
    path.write_text(script)
    os.chdir(folder)
    try:
        runpy.run_path(str(path), run_name="__main__")
    except Exception, SystemExit:
        return traceback.format_exc()
    finally:
        os.chdir(cwd)
    return None


def run_in_fork(script: str, folder: Path) -> str | None:
    errors = folder.with_suffix(".errors")
    errors.write_text("the process has died")
    sys.stdout.flush()
    pid = os.fork()
    if pid > 0:
        status = os.waitpid(pid, 0)[1]
        with contextlib.suppress(ProcessLookupError):
            # A loader's persistent workers are still running.
            os.killpg(pid, signal.SIGKILL)
        return None if status == 0 else errors.read_text()
    try:
        os.setpgid(0, 0)
        gc.freeze()
        del sys.argv[1:]
        error = run_here(script, folder)
        if error is None:
            os._exit(0)
        errors.write_text(error)
    finally:
        os._exit(1)


def run_job(script: str, schedule: Schedule, folder: Path, **settings: object) -> list[str]:
    """Runs a job in a folder, and returns its warnings."""
    folder.mkdir(exist_ok=True)
    settings |= {} if schedule.split is None else {"split": {"split": schedule.split, "count": 2}}
    events, checkpoint, warnings = iter(schedule.events), None, []
    findings: dict = {}
    while True:
        with LocalJob(script, schedule.trainers, checkpoint, cwd=folder, **settings) as job:
            job.has_unequal_shares = schedule.has_unequal_shares
            job.compares_trainers = True
            job.findings |= findings
            is_lost = schedule.split is not None and not findings and checkpoint is None and _loses_replica(job)
            if is_lost:
                findings = job.findings
            else:
                checkpoint = _run_until_stopped(job, events)
            # A tiny model seldom has equal halves. That warning is about memory, and not about the result.
            warnings += [warning for warning in job.warnings if "stages are very unequal" not in warning]
            warnings += filter(None, map(_disagreement, job.probes))
        if checkpoint is None and not is_lost:
            return warnings


def _disagreement(replies: list[dict]) -> str | None:
    """These trainers share one processor, so their probes must be equal unless they name a source of noise."""
    probes = [reply["probe"] for reply in replies if "probe" in reply]
    for first, other in itertools.pairwise(probes):
        is_comparable = first["batch"] == other["batch"] and not first["generators"]
        gradients = [numpy.array(probe["passes"][0]["gradient"], float) for probe in (first, other)]
        if first["settings"] != other["settings"] or (is_comparable and not numpy.allclose(*gradients, atol=1e-6, equal_nan=True)):
            return _DISAGREEMENT
    return None


def _loses_replica(job: LocalJob) -> bool:
    """Takes the first step. If a split model fails in the check of its loss, a node starts its replica again without that check."""
    try:
        job.run(1)
    except ScriptError as error:
        if "another trainer of the replica was lost" not in str(error):
            raise
        return True
    return False


def _run_until_stopped(job: LocalJob, events: Iterator[tuple[int, str]]) -> dict | None:
    """Returns the checkpoint to resume from, or None if the job has ended."""
    for step, event in events:
        if job.run(step - job.step).is_finished:
            break
        if event == "resume":
            return job.checkpoint()
        if event != "kill" or len(job.replicas) == 1:
            job.join()
        if event != "join":
            job.kill()
    job.finish()
    return None
