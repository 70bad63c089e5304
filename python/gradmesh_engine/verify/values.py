"""Reduces nested state to small values by name, and tells whether two of them agree."""

import json
import math
import numbers
import re
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

import torch

# A value is a number, a string, None, or a tensor on the CPU.
Values = dict[str, Any]

# A larger tensor is reduced to this many sums, to which each of its elements contributes.
_SKETCH_SIZE = 512
# Weights follow from the same gradients in all runs, so only the kernels of a GPU can make them differ.
STRICT_TOLERANCE = 1e-5
# Weights may also differ only by this share of their change, or by what rounding a few times to float32 explains.
_SHARE_OF_CHANGE, _WEIGHT_ROUNDING = 1e-3, 2**-22
# Differences below this are rounding errors of a value that should be 0.
_NEGLIGIBLE = 1e-12
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+")
_MEASUREMENT = re.compile(
    r"(run|wall)?time(stamp)?|date|sec(ond)?s?|ms|elapsed|duration|eta|speed|throughput|fps|mem(ory)?|t?flop?s|mfu|pid|took|spent|remaining",
    re.IGNORECASE,
)


def is_measurement(name: str) -> bool:
    """Whether a name is that of a time, a speed or the like, which differs between any two runs."""
    return any(_MEASUREMENT.fullmatch(word) for word in _WORD.findall(name))


def leaves(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yields the values in nested dictionaries and lists, with their paths. It leaves out measurements, and objects of other types."""
    if isinstance(value, Mapping):
        for key, item in value.items():
            is_weight = isinstance(item, torch.Tensor) and item.ndim > 0
            if is_weight or not is_measurement(str(key)):
                yield from leaves(f"{name}.{key}" if name else str(key), item)
    elif isinstance(value, list | tuple | deque):
        yield f"len({name})", len(value)
        for index, item in enumerate(value):
            yield from leaves(f"{name}[{index}]", item)
    elif isinstance(value, torch.Tensor):
        yield name, _sketch(value)
    elif type(value).__module__ == "numpy" and hasattr(value, "dtype"):
        if value.dtype.kind in "biuf":
            yield name, _sketch(torch.tensor(value.astype("float64")))
    elif isinstance(value, numbers.Real):
        yield name, int(value) if isinstance(value, numbers.Integral) else float(value)
    elif isinstance(value, str) and (parsed := _parse_json(value)) is not None:
        yield from leaves(name, parsed)
    # Each trainer has its own folders.
    elif value is None or (isinstance(value, str) and not value.startswith("/")):
        yield name, value and str(value)


def _parse_json(text: str) -> Any:
    """The adapters keep their frameworks' logs as JSON, with times among the values. It returns None for other text."""
    try:
        return json.loads(text) if text.startswith(("[", "{")) else None
    except ValueError:
        return None


def _sketch(tensor: torch.Tensor) -> Any:
    tensor = tensor.detach()
    if tensor.is_meta or tensor.is_quantized or tensor.layout != torch.strided:
        return None
    flat = (torch.view_as_real(tensor) if tensor.is_complex() else tensor).flatten()
    if len(flat) == 1:
        return flat.item()
    whole = len(flat) - len(flat) % _SKETCH_SIZE
    rest = flat[whole:].to("cpu", torch.float64, copy=True)
    if whole == 0:
        return rest
    sums = flat[:whole].view(-1, _SKETCH_SIZE).sum(0, dtype=torch.float64).cpu()
    sums[: len(rest)] += rest
    return sums


def relative_error(expected: torch.Tensor, actual: torch.Tensor) -> float:
    """Returns the norm of the difference in relation to the larger norm. Values that are not finite must be so in both."""
    if expected.shape != actual.shape or not torch.equal(expected.isfinite(), actual.isfinite()):
        return math.inf
    expected, actual = (tensor.nan_to_num(0, 0, 0) for tensor in (expected, actual))
    distance = float((expected - actual).norm())
    return 0 if distance < _NEGLIGIBLE else distance / max(float(expected.norm()), float(actual.norm()))


def agree(expected: Any, actual: Any, tolerance: float) -> bool:
    if isinstance(expected, torch.Tensor) and isinstance(actual, torch.Tensor):
        return relative_error(expected, actual) <= tolerance
    if isinstance(expected, torch.Tensor) or isinstance(actual, torch.Tensor):
        return False
    if float in (type(expected), type(actual)) and isinstance(expected, int | float) and isinstance(actual, int | float):
        return (math.isnan(expected) and math.isnan(actual)) or math.isclose(expected, actual, rel_tol=tolerance, abs_tol=_NEGLIGIBLE)
    return bool(expected == actual)


def weights_differ(start: Any, expected: Any, actual: Any) -> str | None:
    """Returns how two values of a parameter differ, if they do. Its change since `start` may be a tiny part of it."""
    if not agree(expected, actual, STRICT_TOLERANCE):
        return describe(expected, actual)
    if not all(isinstance(value, torch.Tensor | float) for value in (start, expected, actual)):
        return None
    first, wanted, found = (torch.as_tensor(value, dtype=torch.float64).nan_to_num(0, 0, 0) for value in (start, expected, actual))
    distance, change = float((wanted - found).norm()), max(float((wanted - first).norm()), float((found - first).norm()))
    if distance <= _SHARE_OF_CHANGE * change + _WEIGHT_ROUNDING * float(wanted.norm()):
        return None
    return f"{describe_error(distance / change)} of its change"


class Missing:
    """Stands for a value that only the other run has."""

    def __repr__(self) -> str:
        return "missing"


def first_difference(expected: Values, actual: Values, tolerance: float) -> tuple[str, str] | None:
    """Returns the name of the first value that differs, and the words that say how."""
    for name in expected | actual:
        pair = expected.get(name, Missing()), actual.get(name, Missing())
        if not agree(*pair, tolerance):
            return name, describe(*pair)
    return None


def describe(expected: Any, actual: Any) -> str:
    """Returns the rest of a sentence whose subject is the value."""
    if isinstance(expected, torch.Tensor) and isinstance(actual, torch.Tensor):
        return describe_error(relative_error(expected, actual))
    return f"is {_shown(actual)} instead of {_shown(expected)}"


def describe_error(error: float) -> str:
    return f"differs by {100 * error:.3g} %" if math.isfinite(error) else "has another size, or other values that are not finite"


def _shown(value: Any) -> str:
    if isinstance(value, torch.Tensor):
        return "a tensor"
    return f"{value:.6g}" if isinstance(value, float) else f"{value!r:.80}"
