"""Computes what a whole batch would have done to a value from what its parts have done to it."""

import math
import sys
from collections.abc import Sequence
from numbers import Number
from typing import Any

import torch

from ...introspection import is_numpy_array

# The changes add up, are equal, or have a mean by samples or by the weights of the loss. Or the items or the rows follow each other.
# In a record such as `(step, loss)` or `{"loss": loss, "samples": count}`, the whole numbers have the rule after the slash.
RULES = ("sum", "mean", "weighted", "same", "max", "min", "items", "rows", "mean/same", "weighted/same", "mean/sum", "weighted/sum")
# Python and the libraries raise these for values to which a rule does not apply.
MISFITS = (TypeError, ValueError, RuntimeError, KeyError, ZeroDivisionError)


def combine(rule: str, before: Any, values: Sequence[Any], weights: Sequence[float]) -> Any:
    """`values` have what each part has made of `before`, which is None for a new value. Raises one of the `MISFITS`."""
    first = values[0]
    if rule == "items":
        return set().union(*values) if isinstance(first, set) else [item for value in values for item in list.copy(value)]
    if isinstance(first, dict):
        return {key: combine(rule, before and before[key], [value[key] for value in values], weights) for key in first}
    if type(first) in (list, tuple):
        columns = zip([None] * len(first) if before is None else before, *values, strict=True)
        return type(first)(combine(rule, start, column, weights) for start, *column in columns)
    if "/" in rule:
        rule = rule.split("/")[isinstance(first, int)]
    if rule == "same" or not _is_numeric(first):
        if not all(is_close(value, first, 1e-6) for value in values):
            raise ValueError("the parts differ")
        return first
    if rule == "rows":
        return sys.modules["numpy"].concatenate(values) if is_numpy_array(first) else torch.cat(list(values))
    if rule in ("max", "min"):
        return (max if rule == "max" else min)(values)
    if rule == "sum":
        return sum((value - (0 if before is None else before) for value in values[1:]), first)
    if not (isinstance(first, float) or torch.as_tensor(first).is_floating_point()):
        raise TypeError("whole numbers have no mean")
    # A part without labels may have a loss of NaN.
    return sum(value * (weight / sum(weights)) for value, weight in zip(values, weights, strict=True) if weight > 0)


def is_close(value: Any, expected: Any, tolerance: float, before: Any = None) -> bool:
    """The tolerance is relative to the change since `before`."""
    if isinstance(expected, dict):
        return (
            isinstance(value, dict) and value.keys() == expected.keys() and all(is_close(value[k], expected[k], tolerance) for k in value)
        )
    if isinstance(expected, list | tuple):
        is_alike = isinstance(value, list | tuple) and len(value) == len(expected)
        return is_alike and all(is_close(*pair, tolerance) for pair in zip(value, expected, strict=True))
    if not (_is_numeric(expected) and _is_numeric(value)):
        return type(value) is type(expected) and bool(value == expected)
    found, wanted = _doubles(value), _doubles(expected)
    if found.shape != wanted.shape:
        return False
    start = _doubles(before) if _is_numeric(before) and _doubles(before).shape == wanted.shape else torch.zeros_like(wanted)
    is_finite = wanted.isfinite()
    scale = (wanted - start.nan_to_num(posinf=0, neginf=0))[is_finite].norm()
    error = float((found - wanted)[is_finite].norm())
    return not math.isnan(error) and error <= float(tolerance * scale + 1e-6 * wanted[is_finite].norm())


def _doubles(value: Any) -> torch.Tensor:
    return torch.as_tensor(value, dtype=torch.float64).detach().cpu()


def _is_numeric(value: Any) -> bool:
    is_array = isinstance(value, torch.Tensor) or (is_numpy_array(value) and value.dtype.kind in "biuf")
    return is_array or (isinstance(value, Number) and not isinstance(value, bool | complex))
