"""What a script has decided about its job: the steps that it has left out, its scores, and whether it has stopped."""

import dataclasses
import math
import re
from dataclasses import dataclass
from typing import Any

from ...errors import UsageError


@dataclass(frozen=True)
class Score:
    """A result of `job.score`, after `step` of the job's steps."""

    name: str
    value: float
    higher_is_better: bool
    step: int

    def beats(self, other: Score | None) -> bool:
        if not math.isfinite(self.value):
            return False
        if other is None:
            return True
        return self.value > other.value if self.higher_is_better else self.value < other.value


@dataclass
class Decisions:
    """It is part of the script's state, so it is committed with the step, and a trainer that joins gets it."""

    # The steps that the script has left before their inner loop, and those of earlier stages. The job counts them, but the script does not.
    empty_steps: int = 0
    # If the script has stopped: a digest of its arguments and limits. A run that is resumed with others goes on.
    stopped_with: str | None = None
    latest: Score | None = None
    best: Score | None = None
    scores_since_best: int = 0

    def follows(self, name: str, wanted: str | None) -> bool:
        """Whether a score is the job's, given the value of `--keep-best`. Only the first fitting name is."""
        if self.latest is not None:
            return name == self.latest.name
        return _has_name(name, wanted)

    def forget_other_than(self, wanted: str | None) -> None:
        """Forgets the scores of an earlier job of the run, if `--keep-best` now names another one."""
        if self.latest is not None and not _has_name(self.latest.name, wanted):
            self.latest, self.best, self.scores_since_best = None, None, 0

    def add(self, score: Score) -> bool:
        """Returns whether the score is the best so far."""
        before, self.latest = self.latest, score
        if before is not None and before.higher_is_better != score.higher_is_better:
            raise UsageError(f"job.score() has got '{score.name}' with another higher_is_better than before; it must stay the same")
        if score.beats(self.best):
            self.best, self.scores_since_best = score, 0
            return True
        if before is None or before.step != score.step:
            self.scores_since_best += 1
        return False

    def take_scores(self, other: Decisions) -> None:
        self.latest, self.best, self.scores_since_best = other.latest, other.best, other.scores_since_best

    def encode(self) -> dict[str, Any]:
        return dataclasses.asdict(self)

    @classmethod
    def decode(cls, fields: dict[str, Any]) -> Decisions:
        scores: dict[str, Any] = {name: Score(**fields[name]) for name in ("latest", "best") if fields.get(name) is not None}
        return cls(**(fields | scores))


def _has_name(name: str, wanted: str | None) -> bool:
    """`--keep-best loss` also names `eval_loss` and `val/loss`."""
    return wanted in (None, "score") or re.split(r"[\W_]", name)[-1].lower() in (wanted, "acc" if wanted == "accuracy" else wanted)
