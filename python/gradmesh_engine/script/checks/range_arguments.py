"""Refuses a port that has given `job.epochs` the arguments of its former `range`."""

import functools
from collections.abc import Callable
from typing import Any, cast

from ...errors import UsageError


def refusing_range[Method: Callable[..., Any]](epochs: Method) -> Method:
    """Decorates a method `epochs(count, max_steps)`, whose second argument may be given without its name."""

    @functools.wraps(epochs)
    def checked(self: Any, *args: Any, **kwargs: Any) -> Any:
        if len(args) >= 2 and type(args[0]) is type(args[1]) is int and args[0] in (0, 1) and args[1] > args[0]:
            first, end = args[:2]
            remedy = f"for {end - first} epochs, write job.epochs({end - first}), which counts from 0"
            if first == 0:
                raise UsageError(f"the number of epochs must be a whole number of at least 1, not 0; {remedy}")
            raise UsageError(f"job.epochs(1, {end}) would train one epoch of at most {end} steps; {remedy}, or else write max_steps={end}")
        return epochs(self, *args, **kwargs)

    return cast(Method, checked)
