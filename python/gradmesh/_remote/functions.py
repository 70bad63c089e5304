"""The decorator `gradmesh.function`."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Generator, Iterable
from typing import TYPE_CHECKING, Any, overload

from .._errors import InvalidParametersError
from .definitions import Definition, Options, define
from .maps import MapOptions, call_once, map_over
from .tasks import SpawnedCall, spawn

if TYPE_CHECKING:
    from typing import Unpack


class Function[**Arguments, Result]:
    """A function that can run on the mesh. Calling it runs it here, as without the decorator."""

    def __init__(self, function: Callable[Arguments, Result], definition: Definition) -> None:
        functools.update_wrapper(self, function, updated=())
        self.function = function
        self.definition = definition

    def __call__(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        return self.function(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return Function, (self.function, self.definition)

    def remote(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        """Calls the function on a node, and returns its result or raises its exception.

        Example::

            small = thumbnail.remote(photo)
        """
        return call_once(self.definition, self.function, "call", args, kwargs)  # type: ignore[no-any-return]

    def map(self, *inputs: Iterable[Any], **options: Unpack[MapOptions]) -> Generator[Any]:
        """Calls the function for each input, on all nodes, and yields the results. Several iterables give several arguments.

        The options are those of `Client.map`, and replace those of the decorator.

        Example::

            for small in thumbnail.map(photos):
                print(len(small))
        """
        return map_over(self.definition, self.function, "call", inputs, options)

    def spawn(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> SpawnedCall[Result]:
        """Starts a call that outlasts this program, and returns once the mesh has stored it.

        Example::

            task = thumbnail.spawn(photo)
        """
        return spawn(self.definition, self.function, args, kwargs)


@overload
def function[**Arguments, Result](target: Callable[Arguments, Result], /, **options: Unpack[Options]) -> Function[Arguments, Result]: ...
@overload
def function[**Arguments, Result](**options: Unpack[Options]) -> Callable[[Callable[Arguments, Result]], Function[Arguments, Result]]: ...
def function(target: Any = None, /, **options: Unpack[Options]) -> Any:
    """Gives a function the methods `remote`, `map` and `spawn`. docs/actors/functions.md lists the options.

    Example::

        @gradmesh.function(idempotent=True)
        def square(x):
            return x * x
    """
    if target is None:
        return functools.partial(function, **options)
    if isinstance(target, type) or not callable(target):
        raise InvalidParametersError(f"@gradmesh.function takes a function, not {target!r}; for a class, use @gradmesh.actor")
    if inspect.isgeneratorfunction(target) or inspect.isasyncgenfunction(target):
        raise InvalidParametersError(f"{target.__name__} is a generator, which cannot run on the mesh; return a list")
    return Function(target, define(target, options))
