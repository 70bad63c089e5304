"""Pickles code and values. The user's functions, classes and modules travel by value, so a node needs none of the project.

Deployments and tasks store these pickles, so the functions that a pickle names must keep their names and parameters.
"""

import functools
import importlib
import io
import os
import pickle
import pkgutil
import sys
import threading
import types
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import cloudpickle  # type: ignore[import-untyped,unused-ignore]

from gradmesh_engine.user_functions import is_special_module, make_annotations_readable, reduce_code

from .._errors import InvalidParametersError
from . import sources
from .frames import Parts

# A smaller buffer costs less inside the pickle.
_OUTSIDE_BYTES = 64 * 1024
_ATOMS = frozenset({type(None), bool, int, float, str, bytes})
_CACHED_FUNCTION = type(functools.cache(len))
_registering = threading.RLock()
# cloudpickle gives a class that returns to this process its identity, but would also replace its methods and attributes with copies.
_own_classes: weakref.WeakSet[type] = weakref.WeakSet()
# A class from elsewhere exists once, with the methods of one pickle. This is the id of their state if they came with code.
_received_classes: weakref.WeakKeyDictionary[type, int | None] = weakref.WeakKeyDictionary()
ClassStates = dict[type, tuple[Callable[..., None], Any]]
_active_classes: ClassStates = {}
_GENERATOR_MODULES = {"Random": "random", "RandomState": "numpy.random"}


class _Recipe:
    """Is unpickled as what its reduction makes, and only once in each pickle."""

    def __init__(self, *reduction: Any) -> None:
        self._reduction = reduction

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduction


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc,unused-ignore]
    is_code = False
    last: object = None
    """The last object of an unusual type, which is the one to blame for an error."""

    @functools.cached_property
    def _modules(self) -> dict[int, _Recipe]:
        return {}

    @functools.cached_property
    def codes(self) -> list[types.CodeType]:
        return []

    def _module_of(self, variables: dict[str, Any]) -> _Recipe:
        """Returns an empty module. cloudpickle would give a module's functions other globals than the module's own."""
        if id(variables) not in self._modules:
            names = {name: variables[name] for name in ("__package__", "__path__", "__file__") if name in variables}
            self._modules[id(variables)] = _Recipe(types.ModuleType, (str(variables.get("__name__")),), names)
        return self._modules[id(variables)]

    def reducer_override(self, value: Any) -> Any:
        self.last = value
        kind = type(value)
        if kind is types.CodeType:
            self.codes.append(value)
            return reduce_code(self, value)
        if kind is types.FunctionType:
            make_annotations_readable(value)
        if kind is types.FunctionType or isinstance(value, type):
            return self._reduce_definition(value)
        if is_special_module(value):
            return pkgutil.resolve_name, (value.__name__,)
        if kind is types.ModuleType and sources.is_own(value):
            variables = {name: item for name, item in vars(value).items() if name not in ("__builtins__", "__loader__", "__spec__")}
            return _same, (self._module_of(vars(value)),), variables
        # After `from random import random`, every worker would otherwise draw the same numbers from a copy of this process's generator.
        if (library := _GENERATOR_MODULES.get(kind.__name__, "")) in sys.modules and value is _generator_of(library):
            return _generator_of, (library,)
        # A worker has not imported the user's modules.
        if kind is _CACHED_FUNCTION and (value.__module__ not in sys.modules or sources.is_own(sys.modules[value.__module__])):
            return _cached, (value.__wrapped__, value.cache_parameters())
        if isinstance(value, BaseException) and not _survives_pickling(value):
            return _exception, (kind, value.args), vars(value)
        if kind.__name__ == "Tensor" and kind.__module__ == "torch" and not self.is_code:
            return _reduce_tensor(value)
        return NotImplemented

    def _reduce_definition(self, definition: Any) -> Any:
        module = sys.modules.get(definition.__module__)
        with _registering:
            # The registry is global, so it is changed only for a moment.
            name = getattr(module, "__name__", "__main__")
            is_known = name == "__main__" or name in cloudpickle.list_registry_pickle_by_value()
            registers = not is_known and name in sys.modules and sources.is_own(module)
            if registers:
                cloudpickle.register_pickle_by_value(module)
            try:
                reduced = super().reducer_override(definition)
            finally:
                if registers:
                    cloudpickle.unregister_pickle_by_value(module)
        if reduced is NotImplemented or len(reduced) < 6:
            return reduced
        make, arguments, state, _, _, set_state = reduced
        if not isinstance(definition, type):
            arguments = (arguments[0], _Recipe(vars, (self._module_of(definition.__globals__),)), *arguments[2:])
            return make, arguments, (set_state, state, sources.imported_by(definition)), None, None, _set_function_state
        if definition not in _received_classes:
            _own_classes.add(definition)
        # Pickling an instance adds this attribute, which would make the same class look changed.
        state[0].pop("__slotnames__", None)
        return make, arguments, (set_state, state), None, None, _set_class_state


def _same(module: types.ModuleType) -> types.ModuleType:
    return module


def _generator_of(library: str) -> object:
    return importlib.import_module(library).random.__self__


def _set_function_state(function: Any, state: tuple[Callable[..., None], Any, dict[str, sources.Source]]) -> None:
    sources.provide(state[2])
    state[0](function, state[1])


def _set_class_state(cls: type, state: tuple[Callable[..., None], Any]) -> None:
    if cls not in _own_classes and (_loading.classes is not None or cls not in _active_classes):
        state[0](cls, state[1])
        _received_classes[cls] = None if _loading.classes is None else id(state)
        if _loading.classes is not None:
            _loading.classes[cls] = state


class _Loading(threading.local):
    classes: ClassStates | None = None
    """It is set while code is loaded."""


_loading = _Loading()


def _cached(function: Any, parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def _survives_pickling(error: BaseException) -> bool:
    """Pickle calls an exception's class with its `args`, which fails or changes the message if `__init__` takes others."""
    try:
        reduced: Any = error.__reduce__()
        return bool(reduced[0](*reduced[1]).args == error.args)
    except Exception:
        return False


def _exception(kind: type[BaseException], args: tuple[Any, ...]) -> BaseException:
    error = kind.__new__(kind)
    error.args = args
    return error


def _reduce_tensor(tensor: Any) -> Any:
    """PyTorch would copy the whole storage of a view into the pickle, and its GPU would have to exist where that is loaded."""
    torch = sys.modules["torch"]
    is_special = tensor.layout != torch.strided or tensor.is_quantized or tensor.is_nested or tensor.is_meta or vars(tensor)
    if is_special or tensor.numel() == 0:
        return NotImplemented
    flat = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous().view(-1)
    content = pickle.PickleBuffer(flat.as_strided([flat.numel()], [1]).view(torch.uint8).numpy())
    return _tensor, (content, tensor.dtype, tuple(tensor.shape), tensor.is_cuda, tensor.requires_grad)


def _tensor(content: Any, dtype: Any, shape: tuple[int, ...], is_cuda: bool, requires_grad: bool) -> Any:
    import torch

    tensor = torch.frombuffer(content, dtype=dtype).reshape(shape)
    return (tensor.cuda() if is_cuda and torch.cuda.is_available() else tensor).requires_grad_(requires_grad)


def dump(value: object, what: str) -> Parts:
    """Large buffers stay outside the pickle, and share the memory of the value. Raises InvalidParametersError."""
    if _is_simple(value, levels=2):
        return [pickle.dumps(value, 5)]
    buffers: list[memoryview] = []

    def is_kept_inside(buffer: pickle.PickleBuffer) -> bool:
        raw = buffer.raw()
        if len(raw) >= _OUTSIDE_BYTES:
            buffers.append(raw)
        return len(raw) < _OUTSIDE_BYTES

    file = io.BytesIO()
    _dump(_Pickler(file, protocol=5, buffer_callback=is_kept_inside), value, what, "use plain data in its place")
    return [file.getvalue(), *buffers]


def _is_simple(value: Any, levels: int) -> bool:
    """Recognizes a few numbers and strings, for which creating a pickler would cost more than the pickling."""
    kind = type(value)
    if kind in _ATOMS:
        return True
    if levels == 0 or (kind is not tuple and kind is not dict) or len(value) > 8:
        return False
    for item in value if kind is tuple else (*value, *value.values()):  # noqa: SIM110
        if not _is_simple(item, levels - 1):
            return False
    return True


def dump_code(code: object, what: str, is_deployed: bool = False) -> bytes:
    """A second pickle has the names of this process's variables that the code may read. A deployment has variables of its own."""
    file = io.BytesIO()
    pickler = _Pickler(file, protocol=5)
    pickler.is_code = True
    _dump(pickler, code, what, "create it inside the function, or in __init__")
    pickle.dump([] if is_deployed else _variables_named_in(pickler.codes), file, 5)
    return file.getvalue()


def _variables_named_in(codes: list[types.CodeType]) -> list[str]:
    if not any("environ" in code.co_names or "getenv" in code.co_names for code in codes):
        return []
    constants = (item for code in codes for value in code.co_consts for item in (value if type(value) is tuple else [value]))
    return sorted({item for item in constants if type(item) is str}.intersection(os.environ))


def _dump(pickler: _Pickler, value: object, what: str, advice: str) -> None:
    try:
        pickler.dump(value)
    except InvalidParametersError, MemoryError:
        raise
    except Exception as error:
        kind = type(pickler.last)
        name = kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
        reason = str(error).partition("\n")[0]
        raise InvalidParametersError(f"{what} cannot be pickled because of a {name} ({reason}); {advice}") from None
    finally:
        pickler.last = None


def load(parts: Parts) -> Any:
    return pickle.loads(parts[0], buffers=parts[1:])


class LoadedCode(NamedTuple):
    code: Any
    variables: list[str]
    classes: ClassStates


def load_code(content: bytes) -> LoadedCode:
    file = io.BytesIO(content)
    classes: ClassStates = {}
    _loading.classes = classes
    try:
        return LoadedCode(pickle.load(file), pickle.load(file), classes)
    finally:
        _loading.classes = None


def activate(classes: ClassStates) -> None:
    """Gives the classes of some code the methods and globals that came with it, and keeps values from replacing those."""
    global _active_classes
    _active_classes = classes
    for cls, state in classes.items():
        if _received_classes[cls] != id(state):
            state[0](cls, state[1])
            _received_classes[cls] = id(state)
