"""Writes the state of attached objects into the `optimizer` arena, which trainers copy and checkpoints store. Nothing is pickled.

The arena holds the size of its text part, the length of the text, the text as one float per byte of JSON, and then the tensors to which
the text refers. A tensor with at most 32 bits of floating point is stored as its values, and any other as one float per byte.
Under `--shard`, a part stores its own rows of a sharded tensor, with the whole shape and the first row.
"""

import ctypes
import json
import mmap
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from typing import Any

import torch

from ..errors import UsageError

_HEAD = 2
# Sizes are rounded to this many floats, so that they stay the same if a resumed script has other arguments.
_UNIT = 2**16
# Freed memory is returned to the system whenever this many floats have moved into an arena.
_TRIM_FLOATS = 2**23
_FLOAT_TYPES = (torch.float32, torch.bfloat16, torch.float16)
# Schedulers keep their milestones in a Counter. A defaultdict is loaded as a plain dictionary.
_MAPPINGS: dict[str, Any] = {"dict": dict, "OrderedDict": OrderedDict, "Counter": Counter}
_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple}
# Makes a `DTensor` of a part's rows and the whole shape. Without a shape, every part has all values.
_Distribute = Callable[[torch.Tensor, list[int] | None], torch.Tensor]


def sizes_for(state: Any) -> dict[str, int]:
    """Returns the sizes of the text part and of the whole arena, with room for the state to grow."""
    encoder = _Encoder()
    text = _UNIT * (4 * len(encoder.text(state)) // _UNIT + 2)
    return {"text": text, "total": _HEAD + text + _UNIT * (encoder.size // _UNIT + 2)}


def pack(state: Any, arena: torch.Tensor, text_size: int, shared: list[torch.Tensor]) -> None:
    """The tensors in `shared` move into the arena where that is possible, so that a CPU holds them only once."""
    encoder = _Encoder()
    text, start = encoder.text(state), _HEAD + text_size
    if len(text) > text_size or start + encoder.size > len(arena):
        raise UsageError("the state of the attached objects has grown far beyond its size at the first step; allocate it before attach()")
    arena[0], arena[1] = text_size, len(text)
    arena[_HEAD : _HEAD + len(text)] = torch.frombuffer(bytearray(text), dtype=torch.uint8)
    # Equal states must give equal arenas.
    arena[_HEAD + len(text) : start] = 0
    places = [(tensor, arena[start + begin : start + end]) for tensor, begin, end in encoder.tensors]
    # New state shifts the later tensors, and those that are in the arena would overwrite each other.
    for tensor, place in places:
        if 0 <= tensor.data_ptr() - arena.data_ptr() < 4 * len(arena) and tensor.data_ptr() != place.data_ptr():
            tensor.data = tensor.data.clone()
    movable = {id(tensor) for tensor in shared}
    move_into([(tensor, place) for tensor, place in places if id(tensor) in movable])
    for tensor, place in places:
        if tensor.data_ptr() != place.data_ptr():
            place.copy_(_values_of(tensor))
    arena[start + encoder.size :] = 0


def release_if_empty(arena: torch.Tensor) -> None:
    """Frees the memory of an arena of zeros, which still reads as zeros. If that fails, the memory merely stays in use."""
    if arena[1] == 0:
        ctypes.CDLL(None).madvise(ctypes.c_void_p(arena.data_ptr()), ctypes.c_size_t(4 * len(arena)), mmap.MADV_REMOVE)


def move_into(places: list[tuple[torch.Tensor, torch.Tensor]]) -> None:
    """Makes each tensor use the memory of its place, unless it needs another device, type or memory format."""
    moved = 0
    for tensor, place in places:
        if tensor.is_cpu and tensor.dtype == place.dtype and tensor.is_contiguous() and tensor.data_ptr() != place.data_ptr():
            tensor.data = _with_own_storage(place.view(tensor.shape).copy_(tensor.detach()))
            moved += tensor.numel()
        if moved >= _TRIM_FLOATS and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
            moved = 0
            trim(0)


def _with_own_storage(view: torch.Tensor) -> torch.Tensor:
    """Libraries that save tensors treat those with one storage as tied."""
    return torch.from_dlpack(view) if view.numel() > 0 else view.clone()


def _values_of(tensor: torch.Tensor) -> torch.Tensor:
    flat = tensor.detach().contiguous().flatten()
    return flat if tensor.dtype in _FLOAT_TYPES else flat.view(torch.uint8)


def unpack(arena: torch.Tensor, distribute: _Distribute = lambda local, _shape: local) -> Any:
    """Returns None for an arena of zeros, with which a job starts. The float32 tensors on a CPU use the arena's memory."""
    text_size, length = (int(value) for value in arena[:_HEAD])
    if length == 0:
        return None
    return _decode(json.loads(bytes(arena[_HEAD : _HEAD + length].to(torch.uint8).tolist())), arena[_HEAD + text_size :], distribute)


class _Encoder:
    def __init__(self) -> None:
        # Each tensor, with the range of its values.
        self.tensors: list[tuple[torch.Tensor, int, int]] = []
        self.size = 0

    def text(self, state: Any) -> bytes:
        return json.dumps(self._encode(state, "state"), separators=(",", ":")).encode()

    def _encode(self, value: Any, name: object) -> Any:
        """Returns a JSON value. A container or a tensor becomes a list that starts with its kind."""
        kind = "dict" if type(value) is defaultdict else type(value).__name__
        if value is None or isinstance(value, bool | int | float | str):
            return value
        if kind == "DTensor":
            return self._distributed(value, name)
        if isinstance(value, torch.Tensor) and value.layout == torch.strided:
            return self._tensor(value)
        if isinstance(value, dict) and kind in _MAPPINGS:
            return [kind, *([self._encode(key, name), self._encode(item, key)] for key, item in value.items())]
        if isinstance(value, list | tuple) and kind in _SEQUENCES:
            return [kind, *(self._encode(item, name) for item in value)]
        if type(value).__module__ == "numpy":
            return value.item() if value.ndim == 0 else ["array", self._tensor(torch.as_tensor(value.copy()))]
        raise UsageError(f"'{name}' in an attached object's state_dict() is a {kind}; use only tensors, numbers, strings, lists and dicts")

    def _distributed(self, tensor: Any, name: object) -> list[Any]:
        mesh, (placement,) = tensor.device_mesh, tensor.placements
        if placement.is_replicate():
            return ["replicated", self._tensor(tensor._local_tensor)]
        if not placement.is_shard(0):
            raise UsageError(f"'{name}' in an attached object's state_dict() is a DTensor with {placement}; call full_tensor() on it")
        row = min(len(tensor), -(-len(tensor) // mesh.size()) * mesh.get_rank())
        return ["rows", list(tensor.shape), row, self._tensor(tensor._local_tensor)]

    def _tensor(self, tensor: torch.Tensor) -> list[Any]:
        head = [str(tensor.dtype).removeprefix("torch."), tensor.device.type]
        # A scalar may be infinite, like the best loss so far. In the arena that would count as divergence.
        if tensor.dim() == 0 and not tensor.is_complex():
            return ["scalar", *head, tensor.item()]
        start = self.size
        self.size += tensor.numel() * (1 if tensor.dtype in _FLOAT_TYPES else tensor.element_size())
        self.tensors.append((tensor, start, self.size))
        return ["tensor", *head, list(tensor.shape), start, self.size]


def _decode(value: Any, tensors: torch.Tensor, distribute: _Distribute) -> Any:
    if not isinstance(value, list):
        return value
    kind, *parts = value
    if kind in _MAPPINGS:
        return _MAPPINGS[kind]({_decode(key, tensors, distribute): _decode(item, tensors, distribute) for key, item in parts})
    if kind in _SEQUENCES:
        return _SEQUENCES[kind](_decode(item, tensors, distribute) for item in parts)
    if kind in ("rows", "replicated"):
        return distribute(_decode(parts[-1], tensors, distribute), parts[0] if kind == "rows" else None)
    if kind == "array":
        return _decode(parts[0], tensors, distribute).numpy()
    dtype = getattr(torch, parts[0])
    device = "cuda" if parts[1] == "cuda" and torch.cuda.is_available() else "cpu"
    if kind == "scalar":
        return torch.tensor(parts[2], dtype=dtype, device=device)
    shape, start, end = parts[2:]
    values = _with_own_storage(tensors[start:end]).to(device, dtype if dtype in _FLOAT_TYPES else torch.uint8)
    return values.view(dtype).view(shape)
