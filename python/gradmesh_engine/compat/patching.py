"""Changes attributes and environment variables for the duration of a block."""

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from typing import Any


@contextlib.contextmanager
def replaced(owner: object, **values: object) -> Iterator[None]:
    """Gives existing attributes other values. If a library has renamed one, this raises `AttributeError` instead of having no effect."""
    with contextlib.ExitStack() as undo:
        for name, value in values.items():
            original = getattr(owner, name)
            was_own = name in vars(owner)
            setattr(owner, name, value)
            if name in vars(owner) and not was_own:
                # The value only hides that of the class, such as a method.
                undo.callback(delattr, owner, name)
            else:
                undo.callback(setattr, owner, name, original)
        yield


def replaced_method(kind: type, name: str, owner: object, method: Callable[..., Any]) -> contextlib.AbstractContextManager[None]:
    """Replaces a class's method for one object. An override in a subclass still runs, and a copy of the object is not affected."""
    original = getattr(kind, name)

    @functools.wraps(original)
    def choose(instance: object, /, *args: Any, **kwargs: Any) -> Any:
        return method(*args, **kwargs) if instance is owner else original(instance, *args, **kwargs)

    return replaced(kind, **{name: choose})


@contextlib.contextmanager
def environment(**variables: str) -> Iterator[None]:
    originals = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(originals)
