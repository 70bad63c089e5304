"""Pickles a module or its arguments without their tensors. The user's code travels by value, so a trainer needs none of the project."""

import contextlib
import functools
import importlib
import io
import pickle
import pkgutil
import sys
import types
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn

from ...compat.torch_calls import compiler_settings, without_compiler, without_interception
from ...compat.torch_tensors import WrapperTensor
from ...introspection import refill
from ...user_functions import is_special_module, make_annotations_readable, reduce_code
from ..doubts import Doubt, describe_error
from .snapshot import Missing, Snapshot, forbids_pickling, is_native_class, is_user_module

# Libraries set attributes with these prefixes for themselves.
_MARKS = ("_dynamo", "_is_", "_has_dynamo", "_specialize_on")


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
        if kind is str and device.index and value == str(device):
            return ("device name",)
        if kind is weakref.ref:
            return "missing", "a weak reference"
        if issubclass(kind, torch.Tensor):
            raise Doubt("one of its objects holds a tensor that cannot be watched")
        return None

    class Pickler(cloudpickle.Pickler):  # type: ignore[name-defined,misc]
        persistent_id = staticmethod(name_of)

        def reducer_override(self, value: Any) -> Any:
            if isinstance(value, types.CodeType):
                return reduce_code(self, value)
            if is_special_module(value):
                return pkgutil.resolve_name, (value.__name__,)
            if isinstance(value, types.FunctionType):
                make_annotations_readable(value)
            if isinstance(value, nn.Module | types.FunctionType) and without_compiler(value) is not value:
                settings = compiler_settings(value)
                if settings is None:
                    return next, (iter([without_compiler(value)]),)
                return functools.partial(torch.compile, **settings), (without_compiler(value),)
            if without_interception(value) is not value:
                return next, (iter([without_interception(value)]),)
            if is_native_class(value) and hasattr(sys.modules.get(value.__module__), value.__name__):
                return pkgutil.resolve_name, (f"{value.__module__}:{value.__name__}",)
            if is_native_class(type(value)) and hasattr(type(value), "__members__"):
                return getattr, (type(value), value.name)
            if forbids_pickling(value):
                return object.__new__, (type(value),), vars(value)
            return super().reducer_override(value)

    def can_dump(value: Any) -> bool:
        with contextlib.suppress(Exception):
            Pickler(io.BytesIO()).dump(value)
            return True
        return False

    registered = cloudpickle.list_registry_pickle_by_value()
    names = [name for name in snapshot.user_modules if name in sys.modules and name not in registered]
    modules = [sys.modules[name] for name in names if is_user_module(sys.modules[name]) and sys.modules[name].__name__ == name]
    file = io.BytesIO()
    try:
        for module in modules:
            cloudpickle.register_pickle_by_value(module)
        Pickler(file).dump(root)
    except Exception as error:
        paths = [path for path, value in snapshot.values() if not can_dump(value)]
        raise Doubt(f"{max(paths, key=len, default='it')} cannot be pickled ({describe_error(error)})") from None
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
        "device name": lambda: str(device),
    }

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, name: Any) -> Any:
            return finders[name[0]](*name[1:])

    return Unpickler(io.BytesIO(data)).load()


def dump_module(module: nn.Module, outer: nn.Module, state: Snapshot, device: torch.device) -> bytes:
    """`outer` is what the script calls: the module, or the wrapper that `torch.compile` has made for it."""
    in_place = [(inner, compiler_settings(inner)) for inner in (module, *state.modules) if without_compiler(inner) is inner]
    attributes = [vars(tensor) for tensor in state.tensors]
    return dump((module, outer, [(inner, settings) for inner, settings in in_place if settings], attributes), state, device)


def load_module(data: bytes, tensors: Sequence[torch.Tensor], device: torch.device) -> tuple[nn.Module, nn.Module]:
    """Returns the module, and what the script calls."""
    module, outer, in_place, attributes = load(data, tensors, device)
    for inner, settings in in_place:
        inner.compile(**settings)
    for tensor, own in zip(tensors, attributes, strict=True):
        refill(vars(tensor), own)
    return module, outer


def is_subclass(tensor: torch.Tensor) -> bool:
    return type(tensor) not in (torch.Tensor, nn.Parameter) and not isinstance(tensor, WrapperTensor)


def refuse_attributes(tensor: torch.Tensor, verb: str) -> None:
    """Only a subclass passes its attributes on to its parts."""
    for name in () if is_subclass(tensor) or isinstance(tensor, WrapperTensor) else vars(tensor):
        if not name.startswith(_MARKS):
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
