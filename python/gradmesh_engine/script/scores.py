"""Lets the main trainer's validations decide for all trainers, also if local or asynchronous steps give each a replica of its own.

The validation state consists of the script's scores and of what its framework has concluded from them. With local steps, the main trainer
passes it on in a sum over all ranks after each validation. In an asynchronous job, it sends the message `validation`. The others load that
before their next step, and undo what their own validations have changed.
"""

from collections.abc import Callable
from typing import Any

from ..errors import logger
from .state.decisions import Score
from .state.script_state import ScriptState
from .trainers.trainer import Trainer


class Scores:
    """With local steps, the trainers meet at each validation. In an asynchronous job, the others learn its result later.

    Attributes:
        replicas_differ: Whether the trainers validate different weights.
        own: The latest score of this trainer's own weights.
    """

    def __init__(self, state: ScriptState, trainer: Trainer) -> None:
        self._state = state
        self._trainer = trainer
        self.replicas_differ = state.settings.volatile or state.settings.has_local_steps
        self.own: Score | None = None
        self._own_best: Score | None = None
        # How often in a row this script has been told that a score is not the best.
        self._misses: int | None = None
        # The latest step after which outdated weights have failed to improve the score.
        self._outdated_miss: int | None = None
        self._has_explained = False

    @property
    def follows_outdated_miss(self) -> bool:
        """Whether a stop at this point may be due to the score of outdated weights."""
        return self._outdated_miss == self._state.position.step

    @property
    def has_just_scored(self) -> bool:
        return self.own is not None and self.own.step == self._state.position.step

    def add(self, score: Score) -> bool:
        """Returns whether the script should take the score for the best so far."""
        self.own = score
        if self._state.settings.volatile:
            return self._add_asynchronous(score)
        is_best = self._state.decisions.add(score)
        return self._follow_main(is_best=is_best).get("is_best", is_best)

    def decide(self, validate: Callable[[], bool]) -> bool:
        """Runs a framework's validation, and then gives its callbacks the main trainer's state. Returns whether to stop.

        Args:
            validate: Returns whether this trainer's callbacks have asked to stop.
        """
        if not self.replicas_differ:
            return validate()
        before = self._state.validation_state()
        stops = validate()
        if self._trainer.is_main:
            self._follow_main(stops=stops)
            return stops
        self._state.load_validation_state(before)
        main_stops = self._follow_main().get("stops", False)
        if stops and not (main_stops or self._has_explained):
            self._has_explained = True
            logger.info(f"a validation of this replica asks to stop after step {self._state.steps_taken}, but the main trainer's decide")
        return main_stops

    def _follow_main(self, **answers: bool) -> dict[str, bool]:
        """Passes on the main trainer's state and answers. Another trainer returns those answers, if the main one is at the same point."""
        if not self.replicas_differ:
            return {}
        own: Any = (self._state.validation_state(), answers) if self._trainer.is_main else None
        result = self._trainer.share_validation(own)
        if result is None or self._trainer.is_main:
            return {}
        self._state.load_validation_state(result[0])
        return result[1]

    def _add_asynchronous(self, score: Score) -> bool:
        decisions = self._state.decisions
        is_outdated = self._trainer.has_outdated_weights()
        if score.beats(decisions.best if self._trainer.is_main else self._own_best or decisions.best):
            self._own_best = score
        elif is_outdated:
            self._outdated_miss = score.step
        if not self._trainer.is_main:
            # The script's own count of patience thus never exceeds the main trainer's.
            misses = decisions.scores_since_best if self._misses is None else self._misses
            self._misses = misses + 1 if misses < decisions.scores_since_best else 0
            return self._misses == 0
        self._misses = None
        if is_outdated and not score.beats(decisions.best):
            decisions.latest = score
            # A script that skips steps may score its best weights several times.
            return decisions.best is not None and score.value == decisions.best.value
        is_best = decisions.add(score)
        self._follow_main()
        return is_best
