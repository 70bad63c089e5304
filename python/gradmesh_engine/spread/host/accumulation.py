"""Leaves accumulated gradients with the trainers, so that they cross once in a step.

The earlier steps predict which backward pass is the last before an update, and that one brings the whole sum. A wrong prediction costs
only time: while trainers hold anything, any access to a parameter's `grad` first fetches it. The script keeps what it needs to repeat
the held passes, in case their trainer is lost.
"""

import collections
import contextlib
import itertools
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch
from torch import nn

from ...compat.torch_calls import add_all, gradient_of, set_gradient, watching_gradients
from ..messages import Freed, Settle
from .deliveries import Delivery
from .trainers import RemoteTrainer
from .weights import Bucket

# What the script keeps for repeating the held passes may take this share of the trained weights' memory.
_KEPT_SHARE = 0.5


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

    def expect(self, passes: int) -> None:
        """Takes the number of calls that a step has had while they were whole, until a divided step has shown it."""
        if not self.versions:
            self.lengths.clear()
            self.lengths.append(passes)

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
    # The tensors of each bucket that it may have gradients for.
    buckets: dict[Bucket, list[torch.Tensor]] = field(default_factory=dict)
    # Each computes one of the passes again, and gives its argument each weight with its gradient.
    repeats: list[Callable[[Callable[[torch.Tensor, torch.Tensor], None]], object]] = field(default_factory=list)
    # The buckets whose share of the sum has reached the script.
    delivered: set[Bucket] = field(default_factory=set)
    kept_bytes: int = 0
    # Whether the trainer has been told to give it up, or has dropped it.
    is_spent: bool = False


class Accumulation:
    def __init__(self) -> None:
        self._held: list[Held] = []
        self._ids = itertools.count()
        self._lock = threading.RLock()
        self._watch = contextlib.ExitStack()

    def may_hold(self, rhythm: Rhythm, weights: Sequence[torch.Tensor], versions: list[int], kept_bytes: float) -> bool:
        """Counts a backward pass that adds to the `grad` of these weights, and returns whether trainers should keep their gradients."""
        own = [held for held in self._held if held.rhythm is rhythm]
        if own:
            rhythm.surprises.pop(rhythm.position, None)
        if not rhythm.advance(versions):
            return False
        # The script may have kept an earlier `grad`, which it could read unnoticed.
        watched = {id(weight) for held in own for tensors in held.buckets.values() for weight in tensors}
        if not all(type(weight) is nn.Parameter and (id(weight) in watched or gradient_of(weight) is None) for weight in weights):
            return False
        return kept_bytes + sum(held.kept_bytes for held in own) <= _KEPT_SHARE * sum(weight.nbytes for weight in weights)

    def held_by(self, trainer: RemoteTrainer, rhythm: Rhythm) -> Held | None:
        return next((held for held in self._held if (held.trainer, held.rhythm) == (trainer, rhythm) and not held.is_spent), None)

    def begin(self, trainer: RemoteTrainer, rhythm: Rhythm, device: torch.device) -> Held:
        with self._lock:
            if not self._held:
                self._watch.enter_context(watching_gradients(self._before_access))
            self._held.append(Held(next(self._ids), rhythm, trainer, device))
            return self._held[-1]

    def forget(self, sums: Sequence[Held]) -> None:
        """Takes sums that have arrived with a backward pass."""
        with self._lock:
            for held in [held for held in sums if held in self._held]:
                self._remove(held)

    def settle(self, rhythm: Rhythm | None = None) -> None:
        """Adds all that trainers hold, or all of one model, to the weights' `grad`."""
        with self._lock:
            for held in [held for held in self._held if rhythm in (None, held.rhythm)]:
                if held.is_spent or not _fetch(held):
                    _repeat(held)
                self.forget([held])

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
        held.trainer.freed.append(Freed("held", held.id))
        if not self._held:
            self._watch.close()


def _fetch(held: Held) -> bool:
    """Returns whether all of the sum has arrived."""
    held.is_spent = True
    request = held.trainer.request(Settle(held.id), held.device)
    delivery = Delivery(request, held.buckets, held.delivered)
    for bucket, gradients in delivery.remaining():
        add_all_to_grad(held.buckets[bucket], gradients)
    return not delivery.has_failed()


def _repeat(held: Held) -> None:
    missing = {id(weight) for bucket, tensors in held.buckets.items() if bucket not in held.delivered for weight in tensors}
    with torch.inference_mode(False), torch.no_grad():
        for repeat in held.repeats:
            repeat(lambda weight, gradient: add_all_to_grad([weight], [gradient]) if id(weight) in missing else None)


def add_all_to_grad(weights: Sequence[torch.Tensor], gradients: Sequence[torch.Tensor | None]) -> None:
    targets, terms = [], []
    for weight, before, gradient in zip(weights, map(gradient_of, weights), gradients, strict=True):
        if before is not None and gradient is not None:
            targets.append(before)
            terms.append(gradient)
        elif gradient is not None:
            with torch.inference_mode(False), torch.no_grad():
                set_gradient(weight, torch.empty_like(weight).copy_(gradient.to_dense()))
    add_all(targets, terms)
