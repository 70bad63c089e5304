"""Converts between Python values and the CBOR (RFC 8949) in which actors take and return theirs. actors/value-tags.ts has the tags."""

import math
import os
import struct
from collections.abc import Mapping
from datetime import datetime, timezone
from typing import Any

import numpy as np

from ._errors import GradmeshError, InvalidParametersError

_UNSIGNED, _NEGATIVE, _BYTES, _TEXT, _ARRAY, _MAP, _TAG, _SIMPLE = range(8)
_DATE, _POSITIVE_BIGINT, _NEGATIVE_BIGINT, _SET, _ORDERED_MAP = 0, 2, 3, 258, 279
_MAX_SAFE_INTEGER = 2**53 - 1
_CONSTANTS = {20: False, 21: True, 22: None, 23: None}
_FLOATS = {25: ">e", 26: ">f", 27: ">d"}
# These tags are those of RFC 8746. A Uint8Array has none, because it is a byte string.
_DTYPES = {68: "u1", 69: "<u2", 70: "<u4", 71: "<u8", 72: "i1", 77: "<i2", 78: "<i4", 79: "<i8", 85: "<f4", 86: "<f8"}
_TAGS = {np.dtype(name): tag for tag, name in _DTYPES.items()}


def encode(value: object) -> bytes:
    """Encodes a value. A flat NumPy array becomes a typed array, and any other `{data, shape}`. Raises InvalidParametersError."""
    parts: list[bytes] = []
    try:
        _write(value, parts)
    except RecursionError:
        raise InvalidParametersError("a value for an actor has a circular reference or too many levels") from None
    return b"".join(parts)


def array_of(items: list[bytes]) -> "Encoded":
    """Returns a list of values that are already encoded."""
    return Encoded(_head(_ARRAY, len(items)) + b"".join(items))


class Encoded:
    """A value that `encode` copies as it is."""

    def __init__(self, content: bytes) -> None:
        self.content = content


def _head(major: int, argument: int) -> bytes:
    if argument < 24:
        return bytes([major << 5 | argument])
    power = next(power for power in range(4) if argument < 256**2**power)
    return bytes([major << 5 | 24 + power]) + argument.to_bytes(2**power, "big")


def _write(value: object, parts: list[bytes]) -> None:
    if value is None or isinstance(value, bool):
        parts.append(_head(_SIMPLE, 22 if value is None else 20 + value))
    elif isinstance(value, int):
        _write_integer(value, parts)
    elif isinstance(value, float):
        parts.append(b"\xfb" + struct.pack(">d", value))
    elif isinstance(value, str):
        text = value.encode(errors="surrogatepass")
        parts += [_head(_TEXT, len(text)), text]
    elif isinstance(value, bytes | bytearray):
        parts += [_head(_BYTES, len(value)), bytes(value)]
    elif isinstance(value, list | tuple | range):
        parts.append(_head(_ARRAY, len(value)))
        for item in value:
            _write(item, parts)
    elif isinstance(value, Mapping):
        is_object = all(isinstance(key, str) for key in value)
        parts.append(_head(_MAP, len(value)) if is_object else _head(_TAG, _ORDERED_MAP) + _head(_ARRAY, 2 * len(value)))
        for key, item in value.items():
            _write(key, parts)
            _write(item, parts)
    elif isinstance(value, Encoded):
        parts.append(value.content)
    else:
        tag, content = _convert(value)
        if tag is not None:
            parts.append(_head(_TAG, tag))
        _write(content, parts)


def _write_integer(value: int, parts: list[bytes]) -> None:
    magnitude = value if value >= 0 else -1 - value
    if abs(value) <= _MAX_SAFE_INTEGER:
        parts.append(_head(_UNSIGNED if value >= 0 else _NEGATIVE, magnitude))
    else:
        parts.append(_head(_TAG, _POSITIVE_BIGINT if value >= 0 else _NEGATIVE_BIGINT))
        _write(magnitude.to_bytes((magnitude.bit_length() + 7) // 8, "big"), parts)


def _convert(value: object) -> tuple[int | None, object]:
    """Returns the tag, if there is one, and the content of a value for which CBOR has no type."""
    if isinstance(value, set | frozenset):
        return _SET, list(value)
    if isinstance(value, datetime):
        return _DATE, value.astimezone(timezone.utc).isoformat(timespec="milliseconds")
    if isinstance(value, os.PathLike):
        return None, os.fspath(value)
    if not hasattr(value, "__array__"):
        advice = "use None, numbers, strings, bytes, lists, dicts, sets, datetimes or NumPy arrays"
        raise InvalidParametersError(f"an actor cannot take a value of type {type(value).__name__}; {advice}")
    try:
        # NumPy refuses a PyTorch tensor that requires gradients.
        array = np.asarray(value.detach() if hasattr(value, "requires_grad") and hasattr(value, "detach") else value)
    except TypeError as error:
        advice = "move it to the CPU, and convert it to a type that NumPy has"
        raise InvalidParametersError(f"an actor cannot take this {type(value).__name__} ({error}); {advice}") from None
    dtype = array.dtype.newbyteorder("<")
    if array.ndim == 0 and dtype.kind in "biufU" and dtype != np.longdouble:
        return None, array.item()
    if dtype not in _TAGS:
        raise InvalidParametersError(f"an actor cannot take an array of {array.dtype}; convert it with astype() or tolist()")
    if array.ndim != 1:
        return None, {"data": array.reshape(-1), "shape": array.shape}
    return None if dtype == np.uint8 else _TAGS[dtype], array.astype(dtype, copy=False).tobytes()


def decode(content: bytes) -> Any:
    """Decodes a value. A typed array becomes a NumPy array, also one that comes as `{data, shape}`, but a flat Uint8Array is `bytes`."""
    try:
        return _Reader(content).value()
    except (LookupError, TypeError, ValueError, struct.error, RecursionError) as error:
        raise GradmeshError(f"a value from an actor has no counterpart in Python: {error}") from None


class _Reader:
    def __init__(self, content: bytes) -> None:
        self._content = memoryview(content)
        self._at = 0

    def value(self) -> Any:
        major, minor = divmod(self._take(1)[0], 32)
        if major == _SIMPLE:
            return struct.unpack(_FLOATS[minor], self._take(2 ** (minor - 24)))[0] if minor in _FLOATS else _CONSTANTS[minor]
        argument = minor if minor < 24 else int.from_bytes(self._take(2 ** (minor - 24)), "big")
        if major in (_UNSIGNED, _NEGATIVE):
            return argument if major == _UNSIGNED else -1 - argument
        if major == _BYTES:
            return bytes(self._take(argument))
        if major == _TEXT:
            return str(self._take(argument), errors="surrogatepass")
        if major == _ARRAY:
            return [self.value() for _ in range(argument)]
        if major == _MAP:
            return _with_shape({self.value(): self.value() for _ in range(argument)})
        return _untagged(argument, self.value())

    def _take(self, count: int) -> memoryview:
        if self._at + count > len(self._content):
            raise ValueError("it is cut off")
        self._at += count
        return self._content[self._at - count : self._at]


def _untagged(tag: int, content: Any) -> Any:
    if tag in _DTYPES:
        return np.frombuffer(bytearray(content), _DTYPES[tag])
    if tag in (_POSITIVE_BIGINT, _NEGATIVE_BIGINT):
        magnitude = int.from_bytes(content, "big")
        return magnitude if tag == _POSITIVE_BIGINT else -1 - magnitude
    if tag == _DATE:
        return datetime.fromisoformat(content.replace("Z", "+00:00"))
    if tag == _SET:
        return set(map(_hashable, content))
    if tag == _ORDERED_MAP:
        return dict(zip(map(_hashable, content[::2]), content[1::2], strict=True))
    raise ValueError(f"it has the unknown tag {tag}")


def _hashable(value: Any) -> Any:
    return tuple(map(_hashable, value)) if isinstance(value, list) else value


def _with_shape(fields: dict[str, Any]) -> Any:
    """Returns the array that an object stands for, or else the object. The outputs of the actor `Model` also name their `type`."""
    data, shape = fields.get("data"), fields.get("shape")
    if not (isinstance(data, np.ndarray | bytes) and isinstance(shape, list) and fields.keys() <= {"data", "shape", "type"}):
        return fields
    array = np.frombuffer(bytearray(data), np.uint8) if isinstance(data, bytes) else data
    fits = all(type(size) is int and size >= 0 for size in shape) and math.prod(shape) == array.size
    return array.reshape(shape) if fits and fields.get("type", array.dtype.name) == array.dtype.name else fields
