"""Tells a script once if its own random draws would have changed the order of its samples, and under a framework of any draw.

It does not watch the generators of GPUs, of a loader's workers, or of a stream.
"""

import random
import sys

import torch

from ...errors import logger
from ..state.script_state import ScriptState
from ..trainers.trainer import Trainer

# The batches of this many first steps of each epoch are looked at.
_WATCHED_STEPS = 3
# A Mersenne Twister has this position right after it has been seeded.
_UNUSED_POSITION = 624
# The seeds of the job have 64 random bits, so a smaller one is the script's own.
_MAX_SCRIPT_SEED = 2**32
_OWNERS = {"torch": "PyTorch", "python": "Python", "numpy": "NumPy"}


class OwnDraws:
    """The job seeds the global generators before each part of the script's code, so one that has moved was used by the script."""

    def __init__(self, state: ScriptState, trainer: Trainer) -> None:
        self._state = state
        self._trainer = trainer
        self._used: set[str] = set()
        # A framework's user expects the result of one process.
        self._names_any_draw = state.attached.framework is not None
        self._is_watching = trainer.is_on_mesh and not (state.settings.volatile or state.settings.has_local_steps)

    def look(self) -> None:
        """Runs after some of the script's code between two steps."""
        framework = self._state.attached.framework
        self._look(0 if framework is None else framework.repeated_draws())

    def look_in_batch(self, index: int) -> None:
        """Runs after the script has read or computed a micro-batch of the step with this index in its epoch."""
        if index < _WATCHED_STEPS:
            self._look(0)

    def _look(self, seeds: int | None) -> None:
        if not self._is_watching:
            return
        sources = self._state.randomness.order_sources - self._used
        moved = [name for name in (_OWNERS if self._names_any_draw else sources) if _has_moved(name, seeds)]
        self._used |= sources.intersection(moved)
        if "torch" in sources and torch.initial_seed() < _MAX_SCRIPT_SEED:
            self._used.add("torch")
        if moved and self._names_any_draw:
            self._names_any_draw = False
            if self._trainer.agree("any_draws", True)[1]:
                logger.info(f"the script draws from {_OWNERS[moved[0]]}'s global generator, and gets other numbers than in one process")

    def before_order(self) -> None:
        """Runs before an epoch's order is drawn. A script that has seeded the generators for that gets its own order."""
        if self._state.randomness.is_seeded_by_script:
            self._used.clear()
            return
        self.look()
        if not (self._is_watching and self._used):
            return
        self._is_watching = False
        if self._trainer.agree("own_draws", True)[1]:
            logger.info(
                f"the script uses {_OWNERS[min(self._used)]}'s global generator, which also shuffles its samples, so from epoch "
                f"{self._state.position.epoch + 1} their order is not that of one process; a sampler with its own generator avoids that"
            )


def _has_drawn_more_than(seeds: int) -> bool:
    """Whether PyTorch's generator has given anything else than up to so many seeds for loaders."""
    state = torch.get_rng_state()
    replay = torch.Generator().manual_seed(torch.initial_seed())
    for _ in range(seeds + 1):
        if torch.equal(state, replay.get_state()):
            return False
        torch.empty((), dtype=torch.int64, device="cpu").random_(generator=replay)
    return True


def _has_moved(name: str, seeds: int | None) -> bool:
    if name == "torch":
        return seeds is not None and _has_drawn_more_than(seeds)
    position = random.getstate()[1][-1] if name == "python" else sys.modules["numpy"].random.get_state()[2]
    return bool(position != _UNUSED_POSITION)
