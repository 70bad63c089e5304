"""What the script's process remembers of a module, and the requests that bring a trainer's copy up to date."""

import collections
import hashlib
import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from ...compat.torch_calls import is_ordinary
from ..checks.effects import Generators, seed_noise
from ..checks.invocation import Outcome, containers_in
from ..checks.part import Part, Subject
from ..checks.rows import rebuild_output
from ..copies.arguments import Arguments
from ..copies.pickling import dump_module, is_subclass, plain
from ..copies.snapshot import Snapshot
from ..copies.wire import memory_of
from ..doubts import Doubt
from ..messages import Call, Route, Task
from .accumulation import Rhythm
from .deferred import as_sent, here
from .memory import spare_bytes
from .noise import NoiseHistory
from .trainers import RemoteTrainer, Request
from .weights import Bucket, Load, TensorTable

# The trained weights are copied only if the memory has room for this many times their size, which is asked once in so many calls.
_COPYING_FACTOR, _MEMORY_CALLS = 8, 32

_needs_gradient = operator.attrgetter("requires_grad")


@dataclass(eq=False)
class Arrangement:
    """Where a module's tensors are among the buckets. It lasts until the module has other tensors, or a bucket dissolves."""

    keys: list[int]
    # The bucket of each tensor, and all buckets in the order in which to send them.
    homes: list[Bucket]
    buckets: list[Bucket]
    # The first so many of those have a tensor that no operator is known to use, so they must arrive before the call.
    awaited: int
    order: Sequence[int] = ()

    def follow(self, order: Sequence[int]) -> None:
        """Takes the places of the tensors in the order in which a call has used them."""
        if order is not self.order:
            used = dict.fromkeys(place for place in order if place < len(self.homes))
            unused = dict.fromkeys(bucket for place, bucket in enumerate(self.homes) if place not in used)
            self.buckets, self.awaited, self.order = list(unused | dict.fromkeys(self.homes[place] for place in used)), len(unused), order


class Model:
    """It does not keep its module alive."""

    def __init__(self, key: int, name: str) -> None:
        self.key = key
        self.name = name
        self.rhythm = Rhythm()
        self.noise = NoiseHistory()
        # How long the latest pass would have taken the script for all rows.
        self.batch_seconds = 0.0
        # Whether the script has changed the weights between a call and its backward pass.
        self.changes_between_passes = False
        self._state: Snapshot | None = None
        self._kinds = 0
        self._code: bytes | None = None
        self._arrangement: Arrangement | None = None
        self._blocks: dict[int, str] | None = None
        self._spare_bytes = self._memory_questions = 0

    def look_at(self, module: nn.Module) -> tuple[Snapshot, int]:
        """Returns the module's present state, and a number that changes with more than its numbers."""
        state = self._state
        if state is None or state.find_change() is not None:
            state = Snapshot(module, "self").record()
            self._state, self._code, self._blocks, self._kinds = state, None, None, hash(frozenset(state.kinds))
        return state, self._kinds

    def forget_state(self) -> None:
        self._state = self._code = None

    def code_of(self, subject: Subject) -> bytes:
        code = self._code
        if code is None:
            for tensor in subject.state.tensors:
                if is_subclass(tensor) or not is_ordinary(tensor):
                    raise Doubt(f"it holds a {type(tensor).__name__} that is not an ordinary array", nn.parameter.is_lazy(tensor))
            code = dump_module(subject.module, subject.outer, subject.state, subject.device)
            # Pickling adds a cache to classes.
            subject.state.record()
            self._code = code if subject.state is self._state else None
        return code

    def load(self, subject: Subject, table: TensorTable, copies: bool) -> tuple[Arrangement, list[Load]]:
        """Returns the present values of the module's tensors."""
        tensors, arrangement = subject.state.tensors, self._arrangement
        keys = subject.derived(TensorTable, lambda: table.keys_of(tensors))
        while True:
            if arrangement is None or arrangement.keys != keys or any(bucket.is_dissolved for bucket in arrangement.buckets):
                if any(tensor.device not in (subject.device, torch.device("cpu")) for tensor in tensors):
                    raise Doubt("its tensors are on several devices")
                homes = table.buckets_of(tensors)
                buckets = list(dict.fromkeys(homes))
                arrangement = self._arrangement = Arrangement(keys, homes, buckets, len(buckets))
            loads = table.refresh(arrangement.buckets, copies)
            if len(loads) == len(arrangement.buckets):
                return arrangement, loads

    def has_room_for_copies(self, device: torch.device) -> bool:
        buckets = [] if self._arrangement is None else self._arrangement.buckets
        size = sum(bucket.size for bucket in buckets if not bucket.is_always_copied and bucket.is_trained())
        if size > 0 and self._memory_questions % _MEMORY_CALLS == 0:
            self._spare_bytes = spare_bytes(device)
        self._memory_questions += size > 0
        return size == 0 or _COPYING_FACTOR * size < self._spare_bytes

    def blocks_of(self, module: nn.Module) -> dict[int, str]:
        """Returns the paths of the modules inside this one that are worth timing, and its own, by id. A single layer never is."""
        if self._blocks is None:
            blocks = ((name, child) for name, child in module.named_modules() if name and next(child.children(), None) is not None)
            self._blocks = {id(child): f"{self.name}.{name}" for name, child in blocks} | {id(module): self.name}
        return self._blocks


def flags_of(tensors: Sequence[torch.Tensor]) -> list[bool]:
    """Returns which need gradients."""
    return list(map(_needs_gradient, tensors))


class Shipment:
    """One call of a module, in the form in which it is sent.

    Args:
        outlives_update: Whether the script may need a trainer's rows after it has updated the weights. They are then copied if they fit.
    """

    def __init__(self, model: Model, subject: Subject, arguments: Arguments, table: TensorTable, outlives_update: bool) -> None:
        self.model, self.subject, self.arguments, self.table = model, subject, arguments, table
        self.generators = Generators(subject.device)
        self.flags = flags_of(subject.state.tensors)
        self._code = model.code_of(subject)
        self._blobs = [bytes(memory_of(subject.shared_noise)), *arguments.dump(subject.device)]
        copies = (outlives_update or model.changes_between_passes) and model.has_room_for_copies(subject.device)
        self.arrangement, self.loads = model.load(subject, table, copies)

    def seed_of(self, part: int) -> int:
        """Each part draws its own noise, which follows from the script's generators without advancing them."""
        return int.from_bytes(hashlib.sha256(self.generators.key() + str(part).encode()).digest()[:7], "little")

    def set_noise(self, part: int) -> None:
        """Gives this process's generators the state with which a part has begun."""
        seed_noise(self.seed_of(part), self.subject.device) if part else self.generators.restore()

    def deliver(self, own: Part, joined: list[torch.Tensor], statistics: list[list[torch.Tensor]], sizes: Sequence[int]) -> Any:
        """Does what the whole call would have done to the module and the arguments, and returns its output."""
        containers = containers_in(*self.arguments.values) if own.containers else []
        kept = collections.ChainMap(dict(zip(map(id, own.containers), containers, strict=True)), self.subject.own_objects())  # type: ignore[arg-type]
        outcome: Outcome = rebuild_output(own.output, list(zip(own.tensors, joined, strict=True)), kept)
        self.subject.statistics().average(statistics, sizes)
        if own.normalizer is not None:
            own.normalizer.commit()
        own.changes.commit(self.subject.state)
        return outcome.deliver(containers)

    def present_loads(self) -> list[Load]:
        """Returns what the buckets hold now, apart from those that have dissolved since the call."""
        return self.table.refresh([load.bucket for load in self.loads])

    def drop_copies(self) -> None:
        for load in self.loads:
            load.copy = load.copy if load.bucket.is_always_copied else None

    def send(
        self,
        trainer: RemoteTrainer,
        task_for: Callable[[Call], Task],
        inputs: Sequence[torch.Tensor],
        part: int,
        route: Route | None = None,
        relayed: Sequence[Load] = (),
        loads: Sequence[Load] | None = None,
        rows: Sequence[torch.Tensor] = (),
    ) -> Request:
        """Without a `route`, it sends the weights in the background, while the script may change them.

        Args:
            loads: What it sends in place of all weights, beside the `rows` of some tables.
        """
        subject, keys = self.subject, self.arrangement.keys
        has_code = trainer.codes.get(self.model.key) == (self._code, keys)
        trainer.codes[self.model.key] = self._code, keys
        buckets = sorted(load.bucket.form.id for load in self.loads)
        call = Call(
            self.model.key,
            None if has_code else keys,
            buckets,
            subject.modes,
            self.seed_of(part),
            self.flags + flags_of(inputs),
            subject.method,
        )
        tensors = [here(plain(tensor)).detach().clone() if route is None else as_sent(tensor) for tensor in inputs]
        blobs = [b"" if has_code else self._code, *self._blobs]
        loads = self.loads if loads is None else loads
        return trainer.request(task_for(call), subject.device, [*tensors, *rows], blobs, loads, route, relayed, in_background=route is None)
