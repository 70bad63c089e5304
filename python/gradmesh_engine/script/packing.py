"""Writes the state of attached objects into the `optimizer` arena, which trainers copy and checkpoints store. Nothing is pickled.

The arena holds the size of its text part, the length of the text, the text as one float per byte of JSON, and then the tensors to which
the text refers. A tensor with at most 32 bits of floating point is stored as its values, and any other as one float per byte.
"""

import json
from collections import Counter, OrderedDict, defaultdict
from typing import Any

import torch

from ..errors import UsageError

_HEAD = 2
# Sizes are rounded to this many floats, so that they stay the same if a resumed script has other arguments.
_UNIT = 2**16
_FLOAT_TYPES = (torch.float32, torch.bfloat16, torch.float16)
# Schedulers keep their milestones in a Counter. A defaultdict is loaded as a plain dictionary.
_MAPPINGS: dict[str, Any] = {"dict": dict, "OrderedDict": OrderedDict, "Counter": Counter}
_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple}


def sizes_for(state: Any) -> dict[str, int]:
    """Returns the sizes of the text part and of the whole arena, with room for the state to grow."""
    encoder = _Encoder()
    text = _UNIT * (4 * len(encoder.text(state)) // _UNIT + 2)
    return {"text": text, "total": _HEAD + text + _UNIT * (encoder.size // _UNIT + 2)}


def pack(state: Any, arena: torch.Tensor, text_size: int) -> None:
    encoder = _Encoder()
    text, start = encoder.text(state), _HEAD + text_size
    if len(text) > text_size or start + encoder.size > len(arena):
        raise UsageError("the state of the attached objects has grown far beyond its size at the first step; allocate it before attach()")
    arena[0], arena[1] = text_size, len(text)
    arena[_HEAD : _HEAD + len(text)] = torch.frombuffer(bytearray(text), dtype=torch.uint8)
    # Equal states must give equal arenas.
    arena[_HEAD + len(text) : start] = 0
    for values in encoder.tensors:
        arena[start : start + len(values)] = values
        start += len(values)
    arena[start:] = 0


def unpack(arena: torch.Tensor) -> Any:
    """Returns None for an arena of zeros, with which a job starts."""
    text_size, length = (int(value) for value in arena[:_HEAD])
    if length == 0:
        return None
    return _decode(json.loads(bytes(arena[_HEAD : _HEAD + length].to(torch.uint8).tolist())), arena[_HEAD + text_size :])


class _Encoder:
    def __init__(self) -> None:
        self.tensors: list[torch.Tensor] = []
        self.size = 0

    def text(self, state: Any) -> bytes:
        return json.dumps(self._encode(state, "state"), separators=(",", ":")).encode()

    def _encode(self, value: Any, name: object) -> Any:
        """Returns a JSON value. A container or a tensor becomes a list that starts with its kind."""
        kind = "dict" if type(value) is defaultdict else type(value).__name__
        if value is None or isinstance(value, bool | int | float | str):
            return value
        if isinstance(value, torch.Tensor) and value.layout == torch.strided:
            return self._tensor(value.detach())
        if isinstance(value, dict) and kind in _MAPPINGS:
            return [kind, *([self._encode(key, name), self._encode(item, key)] for key, item in value.items())]
        if isinstance(value, list | tuple) and kind in _SEQUENCES:
            return [kind, *(self._encode(item, name) for item in value)]
        if type(value).__module__ == "numpy":
            return value.item() if value.ndim == 0 else ["array", self._tensor(torch.as_tensor(value.copy()))]
        raise UsageError(f"'{name}' in an attached object's state_dict() is a {kind}; use only tensors, numbers, strings, lists and dicts")

    def _tensor(self, tensor: torch.Tensor) -> list[Any]:
        head = [str(tensor.dtype).removeprefix("torch."), tensor.device.type]
        # A scalar may be infinite, like the best loss so far. In the arena that would count as divergence.
        if tensor.dim() == 0 and not tensor.is_complex():
            return ["scalar", *head, tensor.item()]
        flat = tensor.contiguous().flatten()
        values = flat if tensor.dtype in _FLOAT_TYPES else flat.view(torch.uint8)
        self.tensors.append(values)
        self.size += len(values)
        return ["tensor", *head, list(tensor.shape), self.size - len(values), self.size]


def _decode(value: Any, tensors: torch.Tensor) -> Any:
    if not isinstance(value, list):
        return value
    kind, *parts = value
    if kind in _MAPPINGS:
        return _MAPPINGS[kind]({_decode(key, tensors): _decode(item, tensors) for key, item in parts})
    if kind in _SEQUENCES:
        return _SEQUENCES[kind](_decode(item, tensors) for item in parts)
    if kind == "array":
        return _decode(parts[0], tensors).numpy()
    dtype = getattr(torch, parts[0])
    device = "cuda" if parts[1] == "cuda" and torch.cuda.is_available() else "cpu"
    if kind == "scalar":
        return torch.tensor(parts[2], dtype=dtype, device=device)
    shape, start, end = parts[2:]
    values = tensors[start:end].to(device, dtype if dtype in _FLOAT_TYPES else torch.uint8, copy=True)
    return values.view(dtype).view(shape)
