"""Converts between Python values and the CBOR (RFC 8949) in which actors take and return theirs. actors/value-tags.ts has the tags."""

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import cbor2
import numpy as np
from cbor2 import CBORTag

from ._errors import GradmeshError, InvalidParametersError

_DATE, _POSITIVE_BIGINT, _NEGATIVE_BIGINT, _SET, _ORDERED_MAP = 0, 2, 3, 258, 279
_MAX_SAFE_INTEGER = 2**53 - 1
# These tags are those of RFC 8746. A Uint8Array has none, because it is a byte string.
_DTYPES = {68: "u1", 69: "<u2", 70: "<u4", 71: "<u8", 72: "i1", 77: "<i2", 78: "<i4", 79: "<i8", 85: "<f4", 86: "<f8"}
_TAGS = {np.dtype(name): tag for tag, name in _DTYPES.items()}


@dataclass(frozen=True)
class Encoded:
    """A result of `encode`, which another call of it copies as it is."""

    content: bytes


def encode(value: object) -> bytes:
    """Encodes a value. A flat NumPy array becomes a typed array, and any other `{data, shape}`. Raises InvalidParametersError."""
    try:
        return cbor2.dumps(_to_cbor(value), default=lambda encoder, encoded: encoder.write(encoded.content))
    except RecursionError:
        raise InvalidParametersError("a value for an actor has a circular reference or too many levels") from None
    except UnicodeEncodeError as error:
        raise InvalidParametersError(f"an actor cannot take a string that is not valid Unicode ({error}); pass bytes") from None


def _to_cbor(value: object) -> object:
    """Leaves only the types and tags that a node reads. cbor2 by itself would also write decimals, UUIDs and others."""
    if isinstance(value, int) and abs(value) > _MAX_SAFE_INTEGER:
        magnitude = value if value >= 0 else -1 - value
        return CBORTag(_POSITIVE_BIGINT if value >= 0 else _NEGATIVE_BIGINT, magnitude.to_bytes((magnitude.bit_length() + 7) // 8, "big"))
    if value is None or isinstance(value, int | float | str | bytes | bytearray | Encoded):
        return value
    if isinstance(value, list | tuple | range):
        return list(map(_to_cbor, value))
    if isinstance(value, Mapping) and all(isinstance(key, str) for key in value):
        return {key: _to_cbor(item) for key, item in value.items()}
    if isinstance(value, Mapping):
        return CBORTag(_ORDERED_MAP, [_to_cbor(part) for entry in value.items() for part in entry])
    if isinstance(value, set | frozenset):
        return CBORTag(_SET, list(map(_to_cbor, value)))
    if isinstance(value, datetime):
        return CBORTag(_DATE, value.astimezone(UTC).isoformat(timespec="milliseconds"))
    return os.fspath(value) if isinstance(value, os.PathLike) else _array_to_cbor(value)


def _array_to_cbor(value: object) -> object:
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
        return _to_cbor(array.item())
    if dtype not in _TAGS:
        raise InvalidParametersError(f"an actor cannot take an array of {array.dtype}; convert it with astype() or tolist()")
    content = array.astype(dtype, copy=False).tobytes()
    data = content if dtype == np.uint8 else CBORTag(_TAGS[dtype], content)
    return data if array.ndim == 1 else {"data": data, "shape": array.shape}


def decode(content: bytes) -> Any:
    """Decodes a value. A typed array becomes a NumPy array, also one that comes as `{data, shape}`, but a flat Uint8Array is `bytes`."""
    try:
        return _from_cbor(cbor2.loads(content))
    except (cbor2.CBORError, TypeError, ValueError, RecursionError) as error:
        raise GradmeshError(f"a value from an actor has no counterpart in Python: {error}") from None


def _from_cbor(value: Any) -> Any:
    """Inside a tag, cbor2 may return immutable containers."""
    if isinstance(value, list | tuple):
        return list(map(_from_cbor, value))
    if isinstance(value, set | frozenset):
        return {_hashable(_from_cbor(item)) for item in value}
    if isinstance(value, Mapping):
        return _with_shape({key: _from_cbor(item) for key, item in value.items()})
    if not isinstance(value, CBORTag):
        return None if value is cbor2.undefined else value
    if value.tag in _DTYPES:
        return np.frombuffer(bytearray(value.value), _DTYPES[value.tag])
    if value.tag != _ORDERED_MAP:
        raise ValueError(f"it has the unknown tag {value.tag}")
    items = _from_cbor(value.value)
    return dict(zip(map(_hashable, items[::2]), items[1::2], strict=True))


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
