"""What the script's process remembers of a module, and the requests that bring a trainer's copy up to date."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from ...compat.torch_calls import is_ordinary
from ..checks.effects import Generators
from ..checks.part import Subject
from ..copies.checksums import Entry, TensorTable
from ..copies.pickling import Arguments, dump, is_subclass, plain
from ..copies.snapshot import Snapshot
from ..copies.wire import Header, memory_of
from ..doubts import Doubt
from .accumulation import Rhythm
from .trainers import RemoteTrainer, Request

# A child is tried on its own if it has this share of the outermost module's parameters.
_HEAVY_SHARE = 0.2

Weights = list[tuple[torch.Tensor, Entry]]


class Model:
    """It does not keep its module alive."""

    def __init__(self, key: int, name: str, module: nn.Module, is_compiled: bool) -> None:
        self.key = key
        self.is_compiled = is_compiled
        self.name = name
        self.parameters = _count_parameters(module)
        # The places of the module's tensors in the order in which the last call has used them.
        self.order: list[int] = []
        self.rhythm = Rhythm()
        # How long the latest pass would have taken the script for all rows.
        self.batch_seconds = 0.0
        self._state: Snapshot | None = None
        self._kinds = 0
        self._code: bytes | None = None
        self._heavy_children: dict[int, str] | None = None

    def look_at(self, module: nn.Module) -> tuple[Snapshot, int]:
        """Returns the module's present state, and a number that changes with more than its numbers."""
        state = self._state
        if state is None or state.find_change() is not None:
            state = Snapshot(module, "self").record()
            self._state, self._code, self._heavy_children, self._kinds = state, None, None, hash(frozenset(state.kinds))
        return state, self._kinds

    def forget_state(self) -> None:
        self._state = self._code = None

    def code_of(self, subject: Subject) -> bytes:
        code = self._code
        if code is None:
            for tensor in subject.state.tensors:
                if is_subclass(tensor) or not is_ordinary(tensor):
                    raise Doubt(f"it holds a {type(tensor).__name__} that is not an ordinary array", nn.parameter.is_lazy(tensor))
                if tensor.device not in (subject.device, torch.device("cpu")):
                    raise Doubt("its tensors are on several devices")
            code = dump(subject.module, subject.state, subject.device)
            # Pickling adds a cache to classes.
            subject.state.record()
            self._code = code if subject.state is self._state else None
        return code

    def heavy_children(self, module: nn.Module, outermost: int) -> dict[int, str]:
        """Returns the names of the modules inside this one that are worth trying, by id. A single layer never is."""
        if self._heavy_children is None:
            blocks = ((name, child) for name, child in module.named_modules() if name and next(child.children(), None) is not None)
            heavy = ((name, child) for name, child in blocks if _count_parameters(child) >= _HEAVY_SHARE * outermost)
            self._heavy_children = {id(child): f"{self.name}.{name}" for name, child in heavy}
        return self._heavy_children


def _count_parameters(module: nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters() if not nn.parameter.is_lazy(parameter))


@dataclass
class Shipment:
    """One call of a module, in the form in which it is sent."""

    model: Model
    subject: Subject
    arguments: Arguments
    table: TensorTable
    generators: Generators

    def __post_init__(self) -> None:
        subject = self.subject
        self._blobs = [self.model.code_of(subject), _bytes_of(subject.shared_noise), *self.arguments.dump(subject.device)]
        self._noise_key = b"".join(_bytes_of(state) for state in (self.generators.cpu, self.generators.gpu) if state is not None)
        self.entries = self.table.refresh(subject.state.tensors, subject.device)

    def seed_of(self, part: int) -> int:
        """Each part draws its own noise, which follows from the script's generators without advancing them."""
        return int.from_bytes(hashlib.sha256(self._noise_key + str(part).encode()).digest()[:7], "little")

    def weights(self) -> Weights:
        """Returns the module's tensors in the order in which to send them. Those that no operator has used must arrive before the call."""
        tensors = self.subject.state.tensors
        used = dict.fromkeys(place for place in self.model.order if place < len(tensors))
        return [(tensors[place], self.entries[place]) for place in [*(p for p in range(len(tensors)) if p not in used), *used]]

    def send(
        self, trainer: RemoteTrainer, header: Header, inputs: Sequence[torch.Tensor], part: int, weights: Weights | None = None
    ) -> Request:
        """Without a list of `weights`, it sends all that the trainer lacks in the background, while the script may change them."""
        in_background = weights is None
        subject, (code, *blobs) = self.subject, self._blobs
        keys = [entry.key for entry in self.entries]
        has_code = trainer.codes.get(self.model.key) == (code, keys)
        trainer.codes[self.model.key] = code, keys
        common: dict[str, Any] = {
            "module": self.model.key,
            "keys": None if has_code else keys,
            "modes": subject.modes,
            "seed": self.seed_of(part),
            "needsGradient": [tensor.requires_grad for tensor in [*subject.state.tensors, *inputs]],
            "usedInOrder": {keys[place] for place in self.model.order if place < len(keys)},
        }
        tensors = [plain(tensor).detach().clone() if in_background else plain(tensor) for tensor in inputs]
        blobs = [b"" if has_code else code, *blobs]
        is_relayed = header.get("route", {}).get("up") is not None
        return trainer.request(
            common | header,
            subject.device,
            tensors,
            blobs,
            self.weights() if weights is None else weights,
            in_background,
            is_relayed=is_relayed,
        )


def _bytes_of(state: torch.Tensor) -> bytes:
    return bytes(memory_of(state))
