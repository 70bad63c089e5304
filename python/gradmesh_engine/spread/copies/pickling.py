"""Pickles a module or its arguments without their tensors. The user's code travels by value, so a trainer needs none of the project."""

import copy
import importlib
import io
import pickle
import sys
import types
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn

from ...compat.torch_calls import is_ordinary, without_compiler
from ..doubts import Doubt, describe_error
from .snapshot import Missing, Snapshot, forbids_pickling, is_user_module


def dump(root: Any, snapshot: Snapshot, device: torch.device) -> bytes:
    """Tensors are named by their places in `snapshot.tensors`. Raises `Doubt` if something does not pickle."""
    try:
        cloudpickle = importlib.import_module("cloudpickle")
    except ImportError:
        raise Doubt(f"cloudpickle is missing; run {sys.executable} -m pip install cloudpickle") from None
    places = {id(tensor): place for place, tensor in enumerate(snapshot.tensors)}

    def name_of(value: Any) -> tuple[Any, ...] | None:
        key = id(value)
        if key in places:
            return "tensor", places[key]
        if key in snapshot.resources:
            return "missing", snapshot.resources[key][1]
        if key in snapshot.library_globals and key not in snapshot.seen:
            return "global", *snapshot.library_globals[key]
        kind = type(value)
        if kind is torch.device:
            return ("device",) if value == device or (value.index is None and value.type == device.type) else None
        if kind is weakref.ref:
            return "missing", "a weak reference"
        if issubclass(kind, torch.Tensor):
            raise Doubt("one of its objects holds a tensor that cannot be watched")
        return None

    class Pickler(cloudpickle.Pickler):  # type: ignore[name-defined,misc]
        persistent_id = staticmethod(name_of)

        def reducer_override(self, value: Any) -> Any:
            if isinstance(value, nn.Module | types.FunctionType) and without_compiler(value) is not value:
                return next, (iter([without_compiler(value)]),)
            if forbids_pickling(value):
                return object.__new__, (type(value),), vars(value)
            return super().reducer_override(value)

    registered = cloudpickle.list_registry_pickle_by_value()
    names = [name for name in snapshot.user_modules if name in sys.modules and name not in registered]
    modules = [sys.modules[name] for name in names if is_user_module(sys.modules[name]) and sys.modules[name].__name__ == name]
    file = io.BytesIO()
    try:
        for module in modules:
            cloudpickle.register_pickle_by_value(module)
        Pickler(file).dump(root)
    except Exception as error:
        raise Doubt(f"it cannot be pickled ({describe_error(error)})") from None
    finally:
        for module in modules:
            cloudpickle.unregister_pickle_by_value(module)
    return file.getvalue()


def load(data: bytes, tensors: Sequence[torch.Tensor], device: torch.device) -> Any:
    """Only a trainer calls this. The script's device becomes the trainer's."""
    finders: dict[str, Callable[..., Any]] = {
        "tensor": tensors.__getitem__,
        "missing": Missing,
        "global": lambda module, name: getattr(importlib.import_module(module), name),
        "device": lambda: device,
    }

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, name: Any) -> Any:
            return finders[name[0]](*name[1:])

    return Unpickler(io.BytesIO(data)).load()


class Arguments:
    """The arguments of a call, from which those of its parts are made. Later changes of the script's containers do not reach it."""

    def __init__(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._values = args, kwargs
        self._snapshot = Snapshot(self._values, "the arguments", limits_arrays=False)
        self.tensors = self._snapshot.tensors
        self.kinds = frozenset(self._snapshot.kinds)
        if self._snapshot.modules:
            raise Doubt("it takes a module as an argument")
        if self._snapshot.resources:
            raise Doubt(f"{next(iter(self._snapshot.resources.values()))[1]} cannot be copied to another process")
        if not all(map(is_ordinary, self.tensors)):
            raise Doubt("it takes a tensor that is not an ordinary array, such as a sparse one", may_pass=True)
        for tensor in self.tensors:
            refuse_attributes(tensor, "takes")
        self._template = copy.deepcopy(self._values, {id(tensor): tensor for tensor in self.tensors})

    def with_tensors(self, tensors: Sequence[torch.Tensor]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        return copy.deepcopy(self._template, {id(old): new for old, new in zip(self.tensors, tensors, strict=True)})

    def dump(self, device: torch.device) -> list[bytes]:
        """The first result has the classes and the attributes of tensor subclasses, such as those of fastai."""
        subclasses = [(type(tensor), vars(tensor)) if is_subclass(tensor) else None for tensor in self.tensors]
        return [dump(subclasses, Snapshot(subclasses, "an argument"), device), dump(self._values, self._snapshot, device)]

    @staticmethod
    def load(data: Sequence[bytes], tensors: Sequence[torch.Tensor], device: torch.device) -> "Arguments":
        subclasses = load(data[0], [], device)
        restored = [as_subclass(tensor, *kind) if kind else tensor for tensor, kind in zip(tensors, subclasses, strict=True)]
        return Arguments(*load(data[1], restored, device))


def is_subclass(tensor: torch.Tensor) -> bool:
    return type(tensor) not in (torch.Tensor, nn.Parameter)


def refuse_attributes(tensor: torch.Tensor, verb: str) -> None:
    """Only a subclass passes its attributes on to its parts."""
    for name in () if is_subclass(tensor) else vars(tensor):
        if not name.startswith("_"):
            raise Doubt(f"it {verb} a tensor that has the attribute {name}")


def as_subclass(tensor: torch.Tensor, kind: type, attributes: dict[str, Any]) -> torch.Tensor:
    result: torch.Tensor = torch.Tensor.as_subclass(tensor, kind)
    vars(result).update(attributes)
    return result


def like(model: torch.Tensor, tensor: torch.Tensor) -> torch.Tensor:
    """Gives a plain tensor the subclass of another."""
    return as_subclass(tensor, type(model), vars(model)) if is_subclass(model) else tensor


def plain(tensor: torch.Tensor) -> torch.Tensor:
    return torch.Tensor.as_subclass(tensor, torch.Tensor) if is_subclass(tensor) else tensor
