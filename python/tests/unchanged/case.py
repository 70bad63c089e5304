"""Compares an unchanged script with its own stock run."""

import os
import textwrap
from dataclasses import dataclass
from pathlib import Path

import pytest
from generated.runner import Schedule, compare

# The slow step `unchanged` of .ci/run has all cases.
HAS_ALL = bool(os.environ.get("GRADMESH_TEST_ALL_CASES"))
slow = pytest.mark.slow
# In the middle of epochs, a trainer joins and becomes the main one, and then another one joins.
CHURN = Schedule(1, ((1, "join"), (2, "kill"), (6, "join")))
# The job also resumes, and a trainer that joins after that finishes it.
RESUMED = Schedule(1, ((1, "join"), (2, "kill"), (5, "resume"), (6, "replace")))
# These are times, random states, pickles, absolute paths, and Lightning's counts of the calls in one process.
IGNORED = r"runtime|per_second|rng_state|random_states|training_args\.bin|:loops:|:callbacks:.*(path|best_k_models|time_elapsed)"


@dataclass(frozen=True)
class Case:
    """Some lines after the text of a program.

    Attributes:
        outcome: `right`, or else `warned` or `refused` with a message that matches `cause`.
        before: Lines that run under stock PyTorch first, to leave files for both runs.
    """

    program: str
    lines: str
    outcome: str = "right"
    cause: str | None = None
    before: str | None = None
    schedule: Schedule = CHURN
    tolerance: float = 1e-4

    def script(self, lines: str | None = None) -> str:
        return Path(__file__).with_name(f"{self.program}_program.py").read_text() + textwrap.dedent(lines or self.lines)

    def check(self) -> None:
        script, causes = self.script(), [self.cause] if self.cause else []
        # Stock may lack the packages or the devices for what is refused.
        stock = "" if self.outcome == "refused" else script
        before = self.before and self.script(self.before)
        outcome = compare(stock, script, self.schedule, causes, IGNORED, self.tolerance, before, adapts=True)
        assert outcome.kind == self.outcome, outcome.detail
