"""The decorator `gradmesh.actor`."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import inspect
import numbers
import os
import sys
import types
from collections import Counter
from collections.abc import Generator, Iterable
from typing import TYPE_CHECKING, Any

from gradmesh_engine.user_functions import signature_of

from .._errors import InvalidParametersError
from . import link, sources
from .definitions import Definition, Options, define
from .maps import DEFAULT_DEADLINE_S, MapOptions, call_once, dump_arguments, map_over
from .outcomes import value_in

if TYPE_CHECKING:
    from typing import Unpack

_DEFINITION = "_gradmesh_definition"
_GENERATION = "_gradmesh_generation"
# How often this process has defined each class.
_generations: Counter[str] = Counter()


def actor(cls: Any = None, /, **options: Unpack[Options]) -> Any:
    """Makes a class an actor. `Class.at(key)` then calls one instance, and `Class.method.map` and `.remote` call any of its workers.

    A class attribute `state` is the first value of each key's durable state. docs/actors/functions.md lists the options.

    Example::

        @gradmesh.actor
        class Tally:
            state = {"seen": 0}

            def add(self, count):
                self.state["seen"] += count
    """
    if cls is None:
        return functools.partial(actor, **options)
    if not isinstance(cls, type):
        raise InvalidParametersError(f"@gradmesh.actor takes a class, not {cls!r}; for a function, use @gradmesh.function")
    own = [base for base in reversed(cls.__mro__) if base is cls or sources.is_own(sys.modules.get(base.__module__))]
    functions = {name: _function_in(item) for base in own for name, item in vars(base).items()}
    functions = {name: function for name, function in functions.items() if function and name not in ("at", "__annotate_func__")}
    methods = sorted(name for name in functions if not name.startswith("_") or name == "__call__")
    _check(cls)
    fingerprint = hashlib.sha256(repr([(name, _digest(functions[name])) for name in sorted(functions)]).encode()).hexdigest()[:32]
    definition = define(cls, options, isClass=True, hasState=_has_state(cls), methods=methods, fingerprint=fingerprint)
    if "<locals>" in cls.__qualname__:
        definition = dataclasses.replace(definition, identity=f"{definition.identity} {os.urandom(8).hex()}")
    _generations[definition.identity] += 1
    added = {_DEFINITION: definition, _GENERATION: _generations[definition.identity], "at": _At()}
    for name, item in {**added, **{name: Method(name, inspect.getattr_static(cls, name)) for name in methods}}.items():
        setattr(cls, name, item)
    return cls


def definition_of(value: object) -> Definition | None:
    return vars(value).get(_DEFINITION) if isinstance(value, type) else None


def _has_state(cls: type) -> bool:
    state = inspect.getattr_static(cls, "state", None)
    return state is not None and not hasattr(state, "__get__")


def _check(cls: Any) -> None:
    name = cls.__name__
    if not isinstance(inspect.getattr_static(cls, "at", _At()), _At):
        raise InvalidParametersError(f"{name} has an attribute at, which an actor needs for its keys; rename it")
    if _has_state(cls) and type(cls.state) is not dict:
        raise InvalidParametersError(f'the state of {name} must be a dict, such as {{"value": {cls.state!r:.40}}}')
    try:
        signature_of(cls.__init__).bind(None)
    except TypeError as error:
        advice = "give its parameters defaults, or pass the values to a method"
        raise InvalidParametersError(f"the mesh calls {name}() without arguments ({error}); {advice}") from None


def _function_in(item: Any) -> Any:
    item = item.descriptor if isinstance(item, Method) else item
    function = inspect.unwrap(item) if hasattr(item, "__get__") and not isinstance(item, type) else None
    return _function_in(function) if isinstance(function, Method) else function if isinstance(function, types.FunctionType) else None


def _digest(value: Any) -> object:
    """Describes code without its file and its line numbers."""
    if isinstance(value, types.FunctionType):
        return _digest(value.__code__)
    if isinstance(value, types.CodeType):
        return value.co_code, value.co_names, value.co_varnames, [_digest(constant) for constant in value.co_consts]
    return sorted(map(repr, value)) if isinstance(value, frozenset) else value


def _definition(cls: type) -> Definition:
    if (definition := definition_of(cls)) is None:
        raise InvalidParametersError(f"{cls.__name__} only inherits from an actor; decorate it with @gradmesh.actor too")
    return definition


class Method:
    """A method of an actor's class. An instance gets the method itself."""

    def __init__(self, name: str, descriptor: Any) -> None:
        self.name = name
        self.descriptor: Any = descriptor.descriptor if isinstance(descriptor, Method) else descriptor

    def __get__(self, instance: object, cls: type) -> Any:
        method = self.descriptor.__get__(instance, cls)
        return method if instance is not None else WorkerMethod(cls, self.name, method)


class WorkerMethod:
    """`Class.method`, whose `map` and `remote` are those of a function. Each worker runs `__init__` once."""

    def __init__(self, cls: type, name: str, method: Any) -> None:
        functools.update_wrapper(self, method, updated=())
        self.cls, self.name, self._method = cls, name, method

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._method(*args, **kwargs)

    def definition(self) -> Definition:
        if _has_state(self.cls):
            name = self.cls.__name__
            raise InvalidParametersError(
                f"each worker would have its own state of {name}; call one key, as in {name}.at(key).{self.name}()"
            )
        return _definition(self.cls)

    def remote(self, *args: Any, **kwargs: Any) -> Any:
        return call_once(self.definition(), self.cls, self.name, args, kwargs)

    def map(self, *inputs: Iterable[Any], **options: Unpack[MapOptions]) -> Generator[Any]:
        return map_over(self.definition(), self.cls, self.name, inputs, options)


class _At:
    def __get__(self, _: object, cls: type) -> Any:
        return functools.partial(Handle, cls)


class Handle:
    """Calls the actor of one key. It starts nothing, and can be passed to other functions."""

    def __init__(self, cls: type, key: str | int) -> None:
        if not isinstance(key, str | numbers.Integral):
            raise InvalidParametersError(f"the key of {cls.__name__} must be a string or an integer, not {key!r:.80}")
        self._cls, self._key = cls, str(key)

    def __repr__(self) -> str:
        return f"{self._cls.__name__}.at({self._key!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        return Handle, (self._cls, self._key)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.__getattr__("__call__")(*args, **kwargs)

    def __getattr__(self, method: str) -> Any:
        definition = _definition(self._cls)
        if method not in (methods := definition.description["methods"]):
            raise AttributeError(f"{self!r} has only the methods {', '.join(methods)}, and no {method}")
        return lambda *args, **kwargs: self._call(definition, method, args, kwargs)

    def _call(self, definition: Definition, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        description, title = definition.description, definition.title
        parts = dump_arguments(args, kwargs, f"{title}.{method}")
        connection = link.current()
        name = connection.define(description, definition.identity, "key")
        # The actor keeps its memory when a global changes, so only a new definition counts as new code.
        version = f"{name} {description['fingerprint']} {vars(self._cls)[_GENERATION]}"
        code = link.Code(f"at {name}", version, title, description["fingerprint"], lambda: definition.pickle(self._cls))
        header = {"type": "call", "actor": name, "key": self._key, "method": method, "options": definition.options(DEFAULT_DEADLINE_S)}
        return value_in(connection.ask(header, [parts], code))
