"""Leaves accumulated gradients with the trainers, so that they cross once in a step.

The earlier steps predict which backward pass is the last before an update, and that one brings the whole sum. A wrong prediction costs
only time: while trainers hold anything, any access to a parameter's `grad` first fetches it. The script keeps what it needs to repeat
the held passes, in case their trainer is lost.
"""

import collections
import contextlib
import itertools
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import torch
from torch import nn

from ...compat.torch_calls import gradient_of, set_gradient, watching_gradients
from ..exchange.gradients import Sums
from .trainers import RemoteTrainer, TrainerLostError

# What the script keeps for repeating the held passes may take this share of the trained weights' memory.
_KEPT_SHARE = 0.5

Gradients = dict[int, torch.Tensor]


@dataclass(eq=False)
class Rhythm:
    """Counts a model's backward passes between the changes of its weights."""

    versions: list[int] = field(default_factory=list)
    # The number of the present pass in its step, from 0.
    position: int = 0
    lengths: collections.deque[int] = field(default_factory=lambda: collections.deque(maxlen=2))
    # For each position: how often in a row the script has looked at the gradients after it, and for how many steps it will not be held.
    surprises: collections.Counter[int] = field(default_factory=collections.Counter)
    resting: collections.Counter[int] = field(default_factory=collections.Counter)

    def advance(self, versions: list[int]) -> bool:
        """Counts a pass, and returns whether the gradients will probably go unread until the next."""
        if versions == self.versions:
            self.position += 1
        else:
            self.lengths.extend([self.position + 1] if self.versions else [])
            self.versions, self.position = versions, 0
        if self.resting[self.position] > 0:
            self.resting[self.position] -= 1
            return False
        return self.position + 1 < max(self.lengths, default=0)

    def note_surprise(self) -> None:
        self.resting[self.position] = 4 ** min(self.surprises[self.position], 8) - 1
        self.surprises[self.position] += 1


@dataclass(eq=False)
class Held:
    """The sum that one trainer holds for one model."""

    id: int
    rhythm: Rhythm
    trainer: RemoteTrainer
    device: torch.device
    weights: dict[int, torch.Tensor] = field(default_factory=dict)
    # Each computes one of the passes again.
    repeats: list[Callable[[], Gradients]] = field(default_factory=list)
    kept_bytes: int = 0
    # Whether the trainer has been told to give it up, or has dropped it.
    is_spent: bool = False


class Accumulation:
    def __init__(self) -> None:
        self._held: list[Held] = []
        self._ids = itertools.count()
        self._lock = threading.RLock()
        self._watch = contextlib.ExitStack()

    def may_hold(self, rhythm: Rhythm, weights: Mapping[int, torch.Tensor], versions: list[int], kept_bytes: float) -> bool:
        """Counts a backward pass that adds to the `grad` of these weights, and returns whether trainers should keep their gradients."""
        own = [held for held in self._held if held.rhythm is rhythm]
        if own:
            rhythm.surprises.pop(rhythm.position, None)
        if not rhythm.advance(versions):
            return False
        # The script may have kept an earlier `grad`, which it could read unnoticed.
        watched = {key for held in own for key in held.weights}
        if not all(type(weight) is nn.Parameter and (key in watched or gradient_of(weight) is None) for key, weight in weights.items()):
            return False
        return kept_bytes + sum(held.kept_bytes for held in own) <= _KEPT_SHARE * sum(weight.nbytes for weight in weights.values())

    def held_by(self, trainer: RemoteTrainer, rhythm: Rhythm) -> Held | None:
        return next((held for held in self._held if (held.trainer, held.rhythm) == (trainer, rhythm) and not held.is_spent), None)

    def begin(self, trainer: RemoteTrainer, rhythm: Rhythm, device: torch.device) -> Held:
        with self._lock:
            if not self._held:
                self._watch.enter_context(watching_gradients(self._before_access))
            self._held.append(Held(next(self._ids), rhythm, trainer, device))
            return self._held[-1]

    def claim(self, sums: list[Held]) -> bool:
        """Forgets sums that have arrived with a backward pass. Returns False, and forgets none, if one has been added to `grad` already."""
        with self._lock:
            is_owed = all(held in self._held for held in sums)
            for held in sums if is_owed else ():
                self._remove(held)
            return is_owed

    def settle(self, rhythm: Rhythm | None = None) -> None:
        """Adds all that trainers hold, or all of one model, to the weights' `grad`."""
        with self._lock:
            for held in [held for held in self._held if rhythm in (None, held.rhythm)]:
                gradients = self._fetch(held)
                if gradients is None:
                    gradients = {}
                    for repeat in held.repeats:
                        add_all(gradients, repeat(), held.weights)
                if held in self._held:
                    self._remove(held)
                    add_to_grad(gradients, held.weights)

    def _before_access(self) -> None:
        with self._lock:
            for rhythm in {held.rhythm for held in self._held}:
                rhythm.note_surprise()
            # Repeating a pass may itself touch a `grad`.
            self._watch.close()
            try:
                self.settle()
            finally:
                if self._held:
                    self._watch.enter_context(watching_gradients(self._before_access))

    def _remove(self, held: Held) -> None:
        self._held.remove(held)
        held.trainer.freed.append(("held", held.id))
        if not self._held:
            self._watch.close()

    def _fetch(self, held: Held) -> Gradients | None:
        if held.is_spent:
            return None
        held.is_spent = True
        sums = Sums(held.weights)
        try:
            reply = held.trainer.request({"type": "settle", "held": held.id}, held.device, sums=sums).wait()
        except TrainerLostError:
            return None
        return None if {"error", "isBroken"} & {*reply} else sums.gradients


def add_all(sums: Gradients, gradients: Gradients, sources: Mapping[int, torch.Tensor]) -> None:
    """Moves gradients into `sums`, and to the devices of their sources."""
    while gradients:
        key, gradient = gradients.popitem()
        gradient = gradient.to(sources[key].device)
        sums[key] = sums[key] + gradient if key in sums else gradient


def add_to_grad(gradients: Gradients, weights: Mapping[int, torch.Tensor]) -> None:
    with torch.inference_mode(False), torch.no_grad():
        for key, gradient in gradients.items():
            weight, before = weights[key], gradient_of(weights[key])
            if before is None:
                set_gradient(weight, torch.empty_like(weight).copy_(gradient))
            else:
                before.add_(gradient.to(before.device))
