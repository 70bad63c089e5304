"""Finds out whether a script's code allows several micro-batches in a step where it would otherwise get one."""

import ast
import linecache
import math
import os
import sys
from collections.abc import Generator
from typing import Any

from ...user_code import is_user_file, user_frames, user_variables
from ..loaders.samples import MicroBatch
from .counters import read_tallies, restoring_counters
from .trial_runs import Outcome, TrialStep


def find_obstacle(step: TrialStep, outcome: Outcome, short: MicroBatch) -> Generator[Any, None, str | None]:
    """Returns a clause that says what further passes would change, given a check of picked samples and its `short` half."""
    check, effects = outcome.check, outcome.effects
    if check.has_batch_norm:
        return "batch normalization would see fewer samples"
    if effects.changed or not all(own.allclose(effects.buffers[0], 0, 0, equal_nan=True) for own in effects.buffers):
        return f"each pass changes {min(effects.changed, default='buffers of the model')}"
    whole, *halves = outcome.changes

    def adds_up(path: str) -> bool:
        return math.isclose(whole[path], sum(half.get(path, 0) for half in halves), rel_tol=check.tolerance())

    suspects = [path for path in whole if not adds_up(path)]
    if not suspects:
        return None
    # Unlike a counter, a variable that each pass assigns anew has the same value after a second one.
    readings = []
    check.observes_operators = True
    batches = [step.samples.get(short, step.upcoming) for _ in range(2)]
    with restoring_counters(check.noise):
        for values in batches:
            yield from step.run_trial(check, effects, short, values)
            check.trials.pop()
            readings.append(read_tallies())
    counters = [path for path in suspects if not math.isclose(*(own.get(path, 0) for own in readings), rel_tol=1e-6)]
    return f"'{min(counters)}' depends on the number of passes" if counters else None


def may_call_collectives(source: str) -> bool:
    """Whether the script has a call of `job.all_gather` or `job.mean`, which need equally many micro-batches on all trainers.

    A trial would miss a call that is made only in some steps, so this reads the source.
    """
    names = job_names()
    modules = (getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values()))
    running = {frame.f_code.co_filename for frame in user_frames()}
    folders = (source, os.getcwd())
    paths = running | {path for path in modules if isinstance(path, str) and path.startswith(folders) and is_user_file(path)}
    for path in paths:
        try:
            tree = ast.parse("".join(linecache.getlines(path)) if path.endswith(".py") else "")
        except SyntaxError:
            return True
        if any(is_collective(node, names) for node in ast.walk(tree)):
            return True
    return not running


def job_names() -> set[str]:
    """Returns the script's variables that hold a job."""
    return {name for name, value in user_variables().items() if hasattr(type(value), "steps_with")}


def is_collective(node: ast.AST, jobs: set[str]) -> bool:
    if not isinstance(node, ast.Attribute) or node.attr not in ("all_gather", "mean"):
        return False
    owner = ast.unparse(node.value).rpartition(".")[2]
    return node.attr == "all_gather" or owner in jobs or "job" in owner.lower()
