"""The arguments of a call, from which those of its parts are made."""

import copy
import pickle
from collections.abc import Hashable, Iterator, Sequence
from typing import Any

import torch

from ...compat.torch_calls import is_ordinary
from ...compat.torch_tensors import WrapperTensor
from ..doubts import Doubt
from .pickling import as_subclass, dump, is_subclass, load, plain, refuse_attributes
from .snapshot import Snapshot, kind_of

_SCALARS = {type(None), bool, int, float, str}

Values = tuple[tuple[Any, ...], dict[str, Any]]


class Arguments:
    """Later changes of the script's containers do not reach it.

    Most calls have only tensors and scalars in tuples, lists and dictionaries. Their `outline` describes them, which is much faster than
    copying and pickling them as any other objects are.
    """

    def __init__(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.values = args, kwargs
        self.tensors: list[torch.Tensor] = []
        self._snapshot: Snapshot | None = None
        self.outline: Hashable = None
        try:
            self.outline = _outline_of(self.values, self.tensors, set())
            self.kinds: Hashable = frozenset(_kinds_in(self.outline))
        except _Unusual:
            self._snapshot = self._look_closely()
            self.tensors, self.kinds = self._snapshot.tensors, frozenset(self._snapshot.kinds)
        if not all(is_ordinary(tensor) or isinstance(tensor, WrapperTensor) for tensor in self.tensors):
            raise Doubt("it takes a tensor that is not an ordinary array, such as a sparse one", may_pass=True)
        for tensor in self.tensors:
            refuse_attributes(tensor, "takes")
        self._template = None if self._snapshot is None else copy.deepcopy(self.values, {id(tensor): tensor for tensor in self.tensors})
        # Calls whose arguments differ only in their tensors have the same, once they have been pickled.
        self.pickled: tuple[bytes, ...] = ()

    def with_tensors(self, tensors: Sequence[torch.Tensor]) -> Values:
        if self._template is None:
            values: Values = _filled(self.outline, tensors)
            return values
        return copy.deepcopy(self._template, {id(old): new for old, new in zip(self.tensors, tensors, strict=True)})

    def firsts_of_records(self) -> list[int]:
        """Returns the place of the first tensor in each dictionary of a list whose dictionaries are alike, such as a detector's targets."""
        places = {id(tensor): place for place, tensor in enumerate(self.tensors) if tensor.ndim > 0}
        firsts = []
        for items in (*self.values[0], *self.values[1].values()):
            if type(items) in (list, tuple) and len(items) > 1 and all(type(d) is dict and d.keys() == items[0].keys() for d in items):
                for record in items:
                    firsts += [places[id(value)] for value in record.values() if id(value) in places][:1]
        return firsts

    def dump(self, device: torch.device) -> tuple[bytes, ...]:
        """Without an outline, the first result has the classes and the attributes of tensor subclasses, such as those of MONAI."""
        if self._snapshot is None:
            self.pickled = (pickle.dumps(self.outline),)
        else:
            subclasses = [(type(tensor), vars(tensor)) if is_subclass(tensor) else None for tensor in self.tensors]
            attributes = Snapshot(subclasses, "an argument")
            if any(tensor.requires_grad for tensor in attributes.tensors):
                raise Doubt("it takes a tensor with an attribute that needs a gradient")
            inner = [(plain(tensor).cpu().numpy(force=True), tensor.device == device) for tensor in attributes.tensors]
            self.pickled = dump(subclasses, attributes, device), dump(self.values, self._snapshot, device), pickle.dumps(inner)
        return self.pickled

    @staticmethod
    def load(data: Sequence[bytes], tensors: Sequence[torch.Tensor], device: torch.device) -> Arguments:
        if len(data) == 1:
            arguments = Arguments(*_filled(pickle.loads(data[0]), tensors))
        else:
            subclasses = load(
                data[0], [torch.tensor(array, device=device if is_there else "cpu") for array, is_there in pickle.loads(data[2])], device
            )
            restored = [as_subclass(tensor, *kind) if kind else tensor for tensor, kind in zip(tensors, subclasses, strict=True)]
            arguments = Arguments(*load(data[1], restored, device))
        arguments.pickled = tuple(data)
        return arguments

    def _look_closely(self) -> Snapshot:
        snapshot = Snapshot(self.values, "the arguments", is_arguments=True)
        if snapshot.modules:
            raise Doubt("it takes a module as an argument")
        if snapshot.resources:
            raise Doubt(f"{next(iter(snapshot.resources.values()))[1]} cannot be copied to another process")
        return snapshot


class _Unusual(Exception):
    pass


def _outline_of(value: Any, tensors: list[torch.Tensor], seen: set[int]) -> Hashable:
    """Returns a pair of a type's name and the content, which for a tensor is its place in `tensors`."""
    kind = type(value)
    if kind in _SCALARS and not (kind is str and value.startswith("cuda")):
        return kind.__name__, value
    if isinstance(value, torch.Tensor) and not is_subclass(value):
        identities = list(map(id, tensors))
        if id(value) in identities:
            return "tensor", identities.index(id(value))
        tensors.append(value)
        return "tensor", len(identities)
    if kind not in (tuple, list, dict) or (kind is not tuple and id(value) in seen):
        raise _Unusual
    seen.add(id(value))
    if kind is not dict:
        return kind.__name__, tuple(_outline_of(item, tensors, seen) for item in value)
    if not _SCALARS.issuperset(map(type, value)):
        raise _Unusual
    return "dict", tuple((key, _outline_of(item, tensors, seen)) for key, item in value.items())


def _filled(outline: Any, tensors: Sequence[torch.Tensor]) -> Any:
    kind, content = outline
    if kind == "tensor":
        return tensors[content]
    if kind == "dict":
        return {key: _filled(item, tensors) for key, item in content}
    if kind in ("tuple", "list"):
        items = [_filled(item, tensors) for item in content]
        return tuple(items) if kind == "tuple" else items
    return content


def _kinds_in(outline: Any, path: tuple[Any, ...] = (), is_named: bool = False) -> Iterator[Hashable]:
    """Yields what `Snapshot.kinds` would have."""
    kind, content = outline
    if kind in ("dict", "tuple", "list"):
        for key, item in content if kind == "dict" else enumerate(content):
            yield from _kinds_in(item, (*path, key), kind == "dict")
    elif kind == "tensor":
        yield path, kind
    elif is_named or kind in ("bool", "NoneType"):
        yield path, kind_of(content)
