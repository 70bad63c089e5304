"""Records all that a module's `forward` can reach, so that a change can be noticed, named and undone.

That is the module's attributes, and for the user's own code also its classes, closures and the globals that it names. A library's classes
and functions are the same on every machine, so the walk ends there. It also ends at a resource, which is an object that cannot travel, such
as a file, a lock or a data set. `Missing` stands in for that.
"""

import collections
import contextlib
import dis
import enum
import functools
import gc
import logging
import operator
import random
import sys
import threading
import types
import weakref
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path, PurePath
from typing import Any, NamedTuple, NoReturn

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

from ...compat.torch import own_buffers, own_parameters
from ...compat.torch_calls import address_of, is_compiled_in_place, without_compiler, without_interception
from ...compat.torch_tensors import WrapperTensor
from ...introspection import is_numpy_array, refill
from ...user_code import is_user_file
from ..doubts import Doubt

_ENGINE = str(Path(__file__).parents[2])
_ABSENT = enum.Enum("_Absent", "ABSENT").ABSENT  # type: ignore[attr-defined]
# CPython sets this flag on the classes that are written in C.
IMMUTABLE_TYPE = 1 << 8
_PLAIN = {type(None), bool, int, float, complex, str, bytes, torch.Size, torch.dtype, torch.device, range, slice, type(...)}
# These are the same everywhere, or are pickled by their names.
_ENDS = (enum.Enum, logging.Logger, PurePath, weakref.ref, types.CodeType, types.GetSetDescriptorType, types.MemberDescriptorType)
_RESOURCES = (torch.optim.Optimizer, DataLoader, Dataset, random.Random, torch.Generator)
_MODULE_BOOKKEEPING = {"__builtins__", "__loader__", "__spec__", "__warningregistry__"}
# More than this is data that the class only happens to name. Parameters and buffers have no limit.
_MAX_ITEMS = 100_000
_MAX_ARRAY_BYTES = 64 * 2**20


class Missing:
    """Stands in for a resource while a part is computed. Any use of it by that thread ends the attempt."""

    def __init__(self, name: str, resource: Any = None) -> None:
        vars(self)["stands for"] = name, resource, threading.get_ident()

    def _use(self) -> Any:
        name, resource, thread = vars(self)["stands for"]
        if threading.get_ident() == thread:
            raise Doubt(f"its forward uses {name}, which cannot be copied to another process")
        return resource

    def __getattr__(self, name: str) -> Any:
        return getattr(self._use(), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._use(), name, value)

    def __bool__(self) -> bool:
        return bool(self._use())


def _forwarding(name: str) -> Any:
    return lambda self, *args, **kwargs: getattr(self._use(), name)(*args, **kwargs)


for _method in ("call", "enter", "exit", "getitem", "setitem", "iter", "next", "len", "contains"):
    setattr(Missing, f"__{_method}__", _forwarding(f"__{_method}__"))


def is_engine_file(path: str) -> bool:
    return path.startswith(_ENGINE)


def is_user_module(module: Any) -> bool:
    """Whether the code of a Python module travels. A trainer has only the modules that are installed."""
    variables = getattr(module, "__dict__", {})
    file = variables.get("__file__")
    if module is None or variables.get("__name__") == "__main__":
        return True
    return isinstance(file, str) and file.endswith((".py", ".pyc")) and is_user_file(file) and not is_engine_file(file)


def is_native_class(value: Any) -> bool:
    """Whether pybind11 has made a class, as it has PyTorch's enumerations. Some of those do not have the name under which they stand."""
    return type(value).__name__ == "pybind11_type"


def is_plain_value(value: Any) -> bool:
    return type(value) in _PLAIN or value is _ABSENT


def travels_by_value(definition: Any) -> bool:
    """Whether a class or a function is the user's, or cannot be imported by its name."""
    if isinstance(definition, type) and (definition.__flags__ & IMMUTABLE_TYPE or is_native_class(definition)):
        return False
    name = getattr(definition, "__module__", None)
    found: Any = sys.modules.get(name) if isinstance(name, str) else None
    if is_user_module(found):
        return True
    for part in definition.__qualname__.split("."):
        found = getattr(found, part, None)
    return without_interception(found) is not definition


@functools.lru_cache(maxsize=4096)
def global_names(code: types.CodeType) -> frozenset[str]:
    own = (step.argval for step in dis.get_instructions(code) if step.opname.endswith("_GLOBAL"))
    return frozenset(chain(own, *(global_names(inner) for inner in code.co_consts if isinstance(inner, types.CodeType))))


def only_computes(function: Any) -> bool:
    """Whether a function names nothing but numbers and PyTorch, so that it cannot store or print what it gets."""
    if not isinstance(function, types.FunctionType):
        return False
    named = [function.__globals__.get(name) for name in global_names(function.__code__)]
    values = [*named, *(cell.cell_contents for cell in function.__closure__ or ()), *(function.__defaults__ or ())]
    return all(value is torch or isinstance(value, int | float) for value in values)


class _CannotTravel(Exception):
    pass


class _Variables:
    """Some variables of one owner, which reads and writes like a small dictionary."""

    def __init__(self, owner: Any, names: list[str] | None = None) -> None:
        self._owner, self._names = owner, names

    def copy(self) -> dict[str, Any]:
        if self._names is None:
            return dict(vars(self._owner))
        if isinstance(self._owner, dict):
            return {name: self._owner.get(name, _ABSENT) for name in self._names}
        try:
            return {name: getattr(self._owner, name, _ABSENT) for name in self._names}
        except ValueError:
            # The cell of a closure is empty.
            return dict.fromkeys(self._names, _ABSENT)

    def write(self, name: str, value: Any) -> None:
        is_dict = isinstance(self._owner, dict)
        if value is _ABSENT:
            (operator.delitem if is_dict else delattr)(self._owner, name)
        else:
            (operator.setitem if is_dict else setattr)(self._owner, name, value)


def _is_same(a: Any, b: Any) -> bool:
    if a is b:
        return True
    if type(a) is not type(b):
        return False
    return len(a) == len(b) and all(map(_is_same, a, b)) if type(a) is tuple else type(a) in _PLAIN and bool(a == b)


def kind_of(value: Any) -> Any:
    """A factor or an exponent of 0 or 1 may hide what a call does with any other."""
    if value is None or isinstance(value, bool | str):
        return value
    return type(value).__name__, value if type(value) in (int, float) and value in (0, 1) else None


def _path_of(path: str, key: Any) -> str:
    if not isinstance(key, str):
        return path
    return key if not path else path if key in ("_modules", "_parameters", "_buffers", "cell_contents") else f"{path}.{key}"


class Edit(NamedTuple):
    """The change of one dictionary, list, set or group of variables."""

    path: str
    place: Any
    before: Any
    after: Any

    def differences(self) -> Iterator[tuple[str, Any, Any]]:
        """Yields the path and both values of each item that is another object."""
        if not isinstance(self.before, dict):
            if len(self.before) != len(self.after) or not all(map(operator.is_, self.before, self.after)):
                yield self.path, self.before, self.after
            return
        for key in self.before | self.after:
            old, new = self.before.get(key, _ABSENT), self.after.get(key, _ABSENT)
            if old is not new:
                yield _path_of(self.path, key) if isinstance(key, str) else f"{self.path}[{key!r}]", old, new
        if list(self.before) != list(self.after) and self.before.keys() == self.after.keys():
            yield self.path, list(self.before), list(self.after)


class Snapshot:
    """The state of all that `root` leads to. Call `record` before the methods that compare or restore.

    It does not keep `root` itself alive, unless that is part of a cycle.
    """

    def __init__(self, root: Any, name: str, is_arguments: bool = False) -> None:
        self.tensors: list[torch.Tensor] = []
        # The modules other than the root.
        self.modules: list[nn.Module] = []
        # The resources and their paths, and the globals of libraries and their names, all by id.
        self.resources: dict[int, tuple[Any, str]] = {}
        self.library_globals: dict[int, tuple[str, str]] = {}
        self.user_modules: set[str] = set()
        self.seen: set[int] = set()
        self.has_compiled_parts = False
        # The flags, the strings and the types of all named values. Most numbers may change without changing these.
        self.kinds: set[tuple[str, Any]] = set()
        self._limits_arrays = not is_arguments
        self._places: list[tuple[str, Any]] = []
        self._arrays: list[tuple[str, Any]] = []
        self._kept: list[Any] = []
        self._weights: set[int] = set()
        try:
            self._visit(root, name, False)
        except RecursionError:
            raise Doubt("its objects are nested too deeply to be copied") from None
        self.modules = [module for module in self.modules if module is not root]
        self._kept = [value for value in self._kept if value is not root]

    @functools.cached_property
    def objects(self) -> dict[int, Any]:
        """All that the walk has seen except the root, by id."""
        return {id(value): value for value in self._kept}

    def record(self) -> Snapshot:
        places = [place for _, place in self._places]
        self._mappings = [place for place in places if isinstance(place, dict)]
        self._collections = [place for place in places if not isinstance(place, dict | _Variables)]
        self._variables = [place for place in places if isinstance(place, _Variables)]
        self._copies = [self._copy_of(place) for place in places]
        # What other modules have derived from the recorded state, by their own keys.
        self.derived: dict[Any, Any] = {}
        self._array_copies = [array.tobytes() for _, array in self._arrays]
        self._sizes, self._items = self._read()
        return self

    def find_change(self) -> str | None:
        """Returns the path of something that has changed since `record`."""
        for (path, array), copy in zip(self._arrays, self._array_copies, strict=True):
            if array.tobytes() != copy:
                return path
        sizes, items = self._read()
        if sizes == self._sizes and all(map(operator.is_, items, self._items)):
            return None
        for (path, place), before in zip(self._places, self._copies, strict=True):
            now = self._copy_of(place)
            if isinstance(before, dict):
                for key in chain(before, now):
                    if not _is_same(before.get(key, _ABSENT), now.get(key, _ABSENT)):
                        return _path_of(path, key)
            if not _is_same(tuple(before), tuple(now)):
                return path
        # Equal values have replaced some, and the next comparison should be quick again.
        self._sizes, self._items = sizes, items
        return None

    def edits(self) -> Iterator[Edit]:
        """Yields what has changed since `record`. Raises `Doubt` if an array has."""
        for (path, array), copy in zip(self._arrays, self._array_copies, strict=True):
            if array.tobytes() != copy:
                refuse_change(path)
        for (path, place), before in zip(self._places, self._copies, strict=True):
            if any((edit := Edit(path, place, before, self._copy_of(place))).differences()):
                yield edit

    def apply(self, edits: Sequence[Edit]) -> None:
        for edit in edits:
            self._write(edit.place, edit.after)

    def values(self) -> Iterator[tuple[str, Any]]:
        """Yields the path of each named value that is no module, with that value."""
        for path, place in self._places:
            content = self._copy_of(place)
            for key, value in content.items() if isinstance(content, dict) else ():
                if not (is_plain_value(value) or isinstance(value, nn.Module | torch.Tensor | types.FunctionType)):
                    yield _path_of(path, key), value

    def restore(self) -> None:
        """Undoes all changes since `record`, apart from those inside tensors."""
        for (_, array), copy in zip(self._arrays, self._array_copies, strict=True):
            if array.tobytes() != copy:
                array[...] = sys.modules["numpy"].frombuffer(copy, array.dtype).reshape(array.shape)
        for (_, place), before in zip(self._places, self._copies, strict=True):
            self._write(place, before)

    @contextlib.contextmanager
    def as_recorded(self, replacements: Mapping[int, Any]) -> Iterator[None]:
        """Gives everything its recorded value during the block, with other objects in place of some, which are given by their ids."""

        def replace(value: Any) -> Any:
            if type(value) is tuple and any(replace(item) is not item for item in value):
                return tuple(map(replace, value))
            return replacements.get(id(value), value)

        with contextlib.ExitStack() as undo:
            for (_, place), before in zip(self._places, self._copies, strict=True):
                undo.callback(self._write, place, self._copy_of(place))
                is_named = isinstance(before, dict)
                self._write(place, {key: replace(value) for key, value in before.items()} if is_named else list(map(replace, before)))
            yield

    @contextlib.contextmanager
    def without_resources(self) -> Iterator[None]:
        """Puts a `Missing` in place of each resource that has a name. What `forward` would do to a file could not be undone."""
        with contextlib.ExitStack() as undo:
            for place, key, resource in self._named_resources:
                write = place.write if isinstance(place, _Variables) else place.__setitem__
                undo.callback(write, key, resource)
                write(key, Missing(self.resources[id(resource)][1], resource))
            yield

    @functools.cached_property
    def _named_resources(self) -> list[tuple[Any, Any, Any]]:
        named = [(place, copy) for (_, place), copy in zip(self._places, self._copies, strict=True) if isinstance(copy, dict)]
        found = ((place, key, value) for place, copy in named for key, value in copy.items() if id(value) in self.resources)
        return [entry for entry in found if not (isinstance(entry[1], str) and entry[1].startswith(("__", "_abc_")))]

    @staticmethod
    def _copy_of(place: Any) -> Any:
        return place.copy() if isinstance(place, _Variables) else dict(place.items()) if isinstance(place, dict) else list(place)

    def _write(self, place: Any, content: Any) -> None:
        now = self._copy_of(place)
        if isinstance(place, _Variables):
            for name in now.keys() | content.keys():
                if now.get(name, _ABSENT) is not content.get(name, _ABSENT):
                    place.write(name, content.get(name, _ABSENT))
        elif len(now) != len(content) or not all(map(operator.is_, now, content)):
            refill(place, content)
        elif isinstance(place, dict):
            for key, value in content.items():
                if now[key] is not value:
                    place[key] = value

    def _read(self) -> tuple[list[int], list[Any]]:
        """Lists all contents without a loop in Python, because a large model has thousands of dictionaries."""
        mappings = [*self._mappings, *(variables.copy() for variables in self._variables)]
        filled = list(filter(None, mappings))
        items = chain.from_iterable([*filled, *map(dict.values, filled), *self._collections])
        return [*map(len, mappings), *map(len, self._collections)], list(items)

    def _visit(self, value: Any, path: str, is_in_library: bool) -> None:
        """`is_in_library` says that the value is part of a library's object, which becomes a resource as a whole if it holds one."""
        if is_plain_value(value):
            return
        if id(value) in self.seen:
            if is_in_library and id(value) in self.resources:
                raise _CannotTravel
            return
        lists: list[list[Any]] = [self.tensors, self.modules, self._places, self._arrays, self._kept]
        lengths = list(map(len, lists))
        self.seen.add(id(value))
        self._kept.append(value)
        try:
            self._enter(value, path, is_in_library)
        except _CannotTravel:
            self.seen.difference_update(map(id, self._kept[lengths[-1] + 1 :]))
            for found, length in zip(lists, lengths, strict=True):
                del found[length:]
            if is_in_library:
                self.seen.discard(id(value))
                raise
            self.resources[id(value)] = value, f"{path} (a {type(value).__name__})"

    def _enter(self, value: Any, path: str, is_in_library: bool) -> None:
        kind = type(value)
        if kind is Missing or issubclass(kind, _ENDS):
            return
        if isinstance(value, torch.Tensor):
            if self._limits_arrays and isinstance(value, WrapperTensor) and not is_in_library:
                raise _CannotTravel
            is_data = self._limits_arrays and not isinstance(value, nn.Parameter) and id(value) not in self._weights
            if is_data and value.numel() * value.element_size() > _MAX_ARRAY_BYTES:
                raise _CannotTravel
            self.tensors.append(value)
            # Those of an argument are refused, or travel with its subclass.
            if self._limits_arrays:
                self._visit(vars(value), path, is_in_library)
        elif issubclass(kind, _RESOURCES):
            raise _CannotTravel
        elif is_numpy_array(value):
            if value.dtype.hasobject or (self._limits_arrays and value.nbytes > _MAX_ARRAY_BYTES):
                raise _CannotTravel
            self._arrays.append((path, value))
        elif isinstance(value, types.ModuleType):
            if is_user_module(value):
                self.user_modules.add(value.__name__)
                self._add(_Variables(vars(value), sorted(vars(value).keys() - _MODULE_BOOKKEEPING)), value.__name__, False)
        elif isinstance(value, type):
            self._enter_class(value)
        elif isinstance(value, types.FunctionType):
            self._enter_function(without_interception(value))
        elif isinstance(value, tuple | frozenset):
            self._add_items(value, path, is_in_library)
            self._visit(kind, path, False)
        elif isinstance(value, dict | list | set | collections.deque):
            self._add(value, path, is_in_library)
            self._visit(kind, path, False)
            self._visit(getattr(value, "__dict__", None), path, is_in_library)
        else:
            self._enter_object(value, path, is_in_library)

    def _enter_class(self, kind: type) -> None:
        if travels_by_value(kind):
            self.user_modules.add(kind.__module__)
            self._add(_Variables(kind), kind.__name__, False)
            self._add_items(kind.__bases__, kind.__name__, False)

    def _enter_function(self, function: types.FunctionType) -> None:
        name = function.__name__
        if without_compiler(function) is not function:
            self.has_compiled_parts = True
            return self._visit(without_compiler(function), name, False)
        if not travels_by_value(function):
            return None
        self.user_modules.add(function.__module__)
        self._add(_Variables(function, ["__code__", "__defaults__", "__kwdefaults__"]), name, False)
        self._visit(vars(function), name, False)
        for variable, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            self._add(_Variables(cell, ["cell_contents"]), variable, False)
        variables, names = function.__globals__, sorted(global_names(function.__code__))
        home = variables.get("__name__", "")
        # On a trainer, a library's function that has travelled has a dictionary of its own with the library's values.
        module = sys.modules.get(home)
        if is_user_module(module) or not all(_is_same(vars(module).get(name), variables.get(name)) for name in names):
            return self._add(_Variables(variables, names), "", False)
        for name in names:
            if type(variables.get(name)) not in _PLAIN and id(variables[name]) not in self.seen:
                self.library_globals[id(variables[name])] = home, name
        return None

    def _enter_object(self, value: Any, path: str, is_in_library: bool) -> None:
        kind = type(value)
        if isinstance(value, torch.jit.ScriptModule):
            raise Doubt("the state of a TorchScript module cannot be watched")
        if isinstance(value, nn.Module):
            self.modules.append(value)
            if without_compiler(value) is not value:
                self.has_compiled_parts = True
                return self._visit(without_compiler(value), path, False)
            self.has_compiled_parts |= is_compiled_in_place(value) and len(self.modules) > 1
            self._weights.update(map(id, chain(own_parameters(value).values(), own_buffers(value).values())))
            is_in_library = False
        elif isinstance(value, types.MethodType | functools.partial | staticmethod | classmethod | property | functools.cached_property):
            return self._add_items([part for part in gc.get_referents(value) if not hasattr(part, "acquire")], path, is_in_library)
        elif not travels_by_value(kind):
            is_in_library = True
            _check_library_object(value)
        self._visit(kind, path, False)
        slots = [name for base in kind.__mro__ for name, slot in vars(base).items() if isinstance(slot, types.MemberDescriptorType)]
        if hasattr(kind, "__slots__") and slots:
            self._add(_Variables(value, slots), path, is_in_library)
        with contextlib.suppress(AttributeError):
            attributes = object.__getattribute__(value, "__dict__")
            self._visit(attributes if isinstance(attributes, dict) else None, path, is_in_library)
        return None

    def _add(self, place: Any, path: str, is_in_library: bool) -> None:
        self._places.append((path, place))
        content = self._copy_of(place)
        if not isinstance(content, dict):
            return self._add_items(content, path, is_in_library)
        if len(content) > _MAX_ITEMS:
            raise _CannotTravel
        for key, value in content.items():
            inner = _path_of(path, key)
            self.kinds.add((inner, kind_of(value)))
            self._visit(value, inner, is_in_library)
        return None

    def _add_items(self, items: Any, path: str, is_in_library: bool) -> None:
        if len(items) > _MAX_ITEMS:
            raise _CannotTravel
        for index, item in enumerate(items):
            if item is None or isinstance(item, bool):
                self.kinds.add((f"{path}[{index}]", item))
            self._visit(item, path, is_in_library)


def forbids_pickling(value: Any) -> bool:
    """Whether a callable object only raises an error to keep users from saving it, as parametrized layers and Accelerate's wrappers do."""
    kind: Any = type(value)
    if not (callable(value) and isinstance(getattr(kind, "__getstate__", None), types.FunctionType) and kind.__new__ is object.__new__):
        return False
    try:
        value.__getstate__()
    except Exception:
        return True
    return False


def _check_library_object(value: Any) -> None:
    """An object may be copied if pickle can take it apart, and if `Snapshot` can see all of its state or it has none."""
    kind: Any = type(value)
    if isinstance(value, types.BuiltinFunctionType):
        # A bound method, such as a list's `append`, would change its object unseen.
        if not isinstance(value.__self__, types.ModuleType | type | None) and type(value.__self__).__name__ != "PyCapsule":
            raise _CannotTravel
        return
    if forbids_pickling(value):
        return
    is_constant = kind.__hash__ not in (None, object.__hash__) or callable(value)
    try:
        value.__reduce_ex__(4)
    except Exception:
        raise _CannotTravel from None
    if not (is_constant or hasattr(value, "__dict__") or hasattr(kind, "__slots__")):
        raise _CannotTravel


@contextlib.contextmanager
def keeping_memory(tensors: list[torch.Tensor]) -> Iterator[None]:
    """Undoes and reports an assignment to a tensor's `data` or `requires_grad`, which is no operator."""
    aliases, flags = [tensor.data for tensor in tensors], [tensor.requires_grad for tensor in tensors]
    is_changed = False
    try:
        yield
    finally:
        for tensor, alias, flag in zip(tensors, aliases, flags, strict=True):
            if address_of(tensor) != address_of(alias) or tensor.requires_grad != flag:
                tensor.data, tensor.requires_grad, is_changed = alias, flag, True
    if is_changed:
        refuse_change("a parameter, a buffer or an argument")


def refuse_change(what: str) -> NoReturn:
    raise Doubt(f"its forward or a hook changes {what}", may_pass=True)
