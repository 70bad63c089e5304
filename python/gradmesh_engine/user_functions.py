"""Inspects and pickles the user's functions. Their annotations may use names that only a type checker imports."""

import inspect
import types
from annotationlib import Format, get_annotations
from collections.abc import Callable
from typing import Any

# cloudpickle writes this in place of a file's name, by which tracebacks and gradmesh find the user's code.
_NO_FILE = "<dynamic-code>"


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def reduce_code(pickler: Any, code: types.CodeType) -> tuple[Any, ...]:
    """Returns cloudpickle's reduction, with the name of the file."""
    make, fields = pickler.dispatch_table[types.CodeType](code)
    return make, tuple(code.co_filename if type(field) is str and field == _NO_FILE else field for field in fields)


def make_annotations_readable(function: types.FunctionType) -> None:
    """Turns the annotations into strings if they cannot be evaluated, because cloudpickle reads them."""
    try:
        _ = function.__annotations__
    except NameError:
        function.__annotations__ = get_annotations(function, format=Format.STRING)


def is_special_module(value: object) -> bool:
    """Recognizes modules such as `torch.ops` and `torch.backends.cudnn`, which cloudpickle takes for ordinary objects and cannot pickle."""
    return issubclass(type(value), types.ModuleType) and type(value).__module__.startswith("torch.")
