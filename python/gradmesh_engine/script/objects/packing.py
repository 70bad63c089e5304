"""Writes the state of attached objects into the `optimizer` arena, which trainers copy and checkpoints store. Nothing is pickled.

The arena holds the size of its text part, the length of the text, the text as one float per byte of JSON, and then the tensors to which
the text refers. A tensor with at most 32 bits of floating point is stored as its values, and any other as one float per byte.
Under `--shard`, a part stores its own rows of a sharded tensor, with the whole shape and the first row.
"""

import ctypes
import json
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch.utils.dlpack import from_dlpack

from ...devices.digest import digest_of
from ...errors import UsageError
from ...model.quantized import is_wrapper, put_together, take_apart
from ...node.channel import bytes_of
from .pending_tensors import PendingTensor, built_from

_HEAD = 2
# The text part has this many floats, times a power of two. training/checkpoint/packed-state.ts has the same rule.
_TEXT_UNIT = 2**12
# Freed memory is returned to the system whenever this many floats have moved into an arena.
_TRIM_FLOATS = 2**23
_FLOAT_TYPES = (torch.float32, torch.bfloat16, torch.float16)
# Schedulers keep their milestones in a Counter. A defaultdict is loaded as a plain dictionary.
_MAPPINGS: dict[str, Any] = {"dict": dict, "OrderedDict": OrderedDict, "Counter": Counter}
_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "Size": torch.Size, "set": set, "frozenset": frozenset}
# Makes a `DTensor` of a part's rows and the whole shape. Without a shape, every part has all values.
Distribute = Callable[[torch.Tensor, list[int] | None], torch.Tensor]


class PackedState:
    """A state that is ready to be written to an arena of `floats` floats.

    Args:
        origin: What error messages call the state.
    """

    def __init__(self, state: Any, origin: str = "an attached object's state_dict()") -> None:
        self._encoder = _Encoder(origin)
        self._text = self._encoder.text(state)
        # The text has room to grow, so that the tensors after it rarely move.
        self._text_floats = _TEXT_UNIT * 2 ** (2 * len(self._text) // _TEXT_UNIT).bit_length()
        self.floats = _HEAD + self._text_floats + self._encoder.size

    def digest(self, others: list[torch.Tensor]) -> str:
        """Returns a hash of the state and of further tensors, without copying them from their devices."""
        return digest_of([*others, *(tensor for tensor, _, _ in self._encoder.tensors)], self._text)

    def without_room(self) -> PackedState:
        """Makes the text part no larger than the text, for a value that is sent only once."""
        self.floats -= self._text_floats - len(self._text)
        self._text_floats = len(self._text)
        return self

    def write(self, arena: torch.Tensor, before: torch.Tensor, shared: list[torch.Tensor]) -> None:
        """Writes the state. Equal states give equal arenas.

        Args:
            before: The arena before it was resized. Tensors of the state may still use its memory.
            shared: The tensors that move into the arena where that is possible, so that a CPU holds them only once.
        """
        text, start = self._text, _HEAD + self._text_floats
        places = [(tensor, arena[start + begin : start + end]) for tensor, begin, end in self._encoder.tensors]
        if before.data_ptr() == arena.data_ptr():
            # New state shifts the later tensors, and those that are in the arena would overwrite each other.
            extent = max(before.nbytes, arena.nbytes)
            for tensor, place in places:
                if 0 <= tensor.data_ptr() - arena.data_ptr() < extent and tensor.data_ptr() != place.data_ptr():
                    tensor.data = tensor.data.clone()
        arena[0], arena[1] = self._text_floats, len(text)
        arena[_HEAD : _HEAD + len(text)] = torch.frombuffer(bytearray(text), dtype=torch.uint8)
        arena[_HEAD + len(text) : start] = 0
        movable = {id(tensor) for tensor in shared}
        move_into([(tensor, place) for tensor, place in places if id(tensor) in movable])
        for tensor, place in places:
            if tensor.data_ptr() != place.data_ptr():
                place.copy_(_values_of(tensor))
        arena[start + self._encoder.size :] = 0


def can_move(tensor: torch.Tensor) -> bool:
    """Whether a tensor can use the memory of an arena."""
    return tensor.is_cpu and tensor.dtype == torch.float32 and tensor.is_contiguous() and not is_wrapper(tensor)


def move_into(places: list[tuple[torch.Tensor, torch.Tensor]]) -> None:
    """Makes each tensor use the memory of its place, unless it needs another device, type or memory format."""
    moved = 0
    for tensor, place in places:
        if can_move(tensor) and tensor.data_ptr() != place.data_ptr():
            tensor.data = _with_own_storage(place.view(tensor.shape).copy_(tensor.detach()))
            moved += tensor.numel()
        if moved >= _TRIM_FLOATS and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
            moved = 0
            trim(0)


def _with_own_storage(view: torch.Tensor) -> torch.Tensor:
    """Libraries that save tensors treat those with one storage as tied."""
    return from_dlpack(view) if view.numel() > 0 else view.clone()


def _values_of(tensor: torch.Tensor) -> torch.Tensor:
    flat = tensor.detach().contiguous().flatten()
    return flat if tensor.dtype in _FLOAT_TYPES else flat.view(torch.uint8)


def unpack(arena: torch.Tensor, distribute: Distribute = lambda local, _shape: local, uploads: bool = True) -> Any:
    """Returns None for the empty arena with which a job starts. The float32 tensors on a CPU use the arena's memory.

    Args:
        uploads: Whether to copy the tensors of a GPU there now. Otherwise a `PendingTensor` stands for each of them.
    """
    if len(arena) == 0 or arena[1] == 0:
        return None
    text_floats, length = (int(value) for value in arena[:_HEAD])
    text = bytes_of(arena[_HEAD : _HEAD + length].to(torch.uint8))
    return _Decoder(arena[_HEAD + text_floats :], distribute, uploads).decode(json.loads(text))


class _Encoder:
    def __init__(self, origin: str) -> None:
        self._origin = origin
        # Each tensor, with the range of its values.
        self.tensors: list[tuple[torch.Tensor, int, int]] = []
        self.size = 0

    def text(self, state: Any) -> bytes:
        text = json.dumps(self._encode(state, "state"), separators=(",", ":")).encode()
        # A float32 holds the length of a long text only if that ends in enough zero bits.
        unit = 1 << max(0, len(text).bit_length() - 24)
        return text + b" " * (-len(text) % unit)

    def _encode(self, value: Any, name: object) -> Any:
        """Returns a JSON value. A container or a tensor becomes a list that starts with its kind."""
        kind = "dict" if type(value) is defaultdict else type(value).__name__
        if value is None or isinstance(value, bool | int | float | str):
            return value
        if kind == "DTensor":
            return self._distributed(value, name)
        if isinstance(value, torch.Tensor) and is_wrapper(value):
            return ["wrapper", self._encode(take_apart(value), name)]
        if isinstance(value, torch.dtype):
            return ["dtype", str(value).removeprefix("torch.")]
        if isinstance(value, torch.Tensor) and value.layout == torch.strided:
            return self._tensor(value)
        if isinstance(value, dict) and kind in _MAPPINGS:
            return [kind, *([self._encode(key, name), self._encode(item, key)] for key, item in value.items())]
        if isinstance(value, list | tuple) and kind in _SEQUENCES:
            # The state of a generator has hundreds of integers.
            return [kind, *[item if type(item) is int else self._encode(item, name) for item in value]]
        if isinstance(value, set | frozenset) and kind in _SEQUENCES:
            return [kind, *(self._encode(item, name) for item in sorted(value, key=repr))]
        if type(value) is deque:
            return [kind, value.maxlen, self._encode(list(value), name)]
        if type(value) is bytes:
            return [kind, value.hex()]
        if isinstance(value, torch.device):
            return [kind, value.type]
        if isinstance(value, torch.Tensor) and value.is_sparse:
            value = value.coalesce()
            return ["sparse", self._encode([value.indices(), value.values(), value.shape], name)]
        if type(value).__module__ == "numpy":
            return value.item() if value.ndim == 0 else ["array", self._tensor(torch.as_tensor(value.copy()))]
        raise UsageError(f"'{name}' in {self._origin} is a {kind}; use only tensors, numbers, strings, lists and dicts")

    def _distributed(self, tensor: Any, name: object) -> list[Any]:
        # Importing this takes a second, which a script with a `DTensor` has spent already.
        from ...compat.torch_distributed import local_tensor

        mesh, (placement,) = tensor.device_mesh, tensor.placements
        if placement.is_replicate():
            return ["replicated", self._tensor(local_tensor(tensor))]
        if not placement.is_shard(0):
            raise UsageError(f"'{name}' in {self._origin} is a DTensor with {placement}; call full_tensor() on it")
        row = min(len(tensor), -(-len(tensor) // mesh.size()) * mesh.get_rank())
        return ["rows", list(tensor.shape), row, self._tensor(local_tensor(tensor))]

    def _tensor(self, tensor: torch.Tensor) -> list[Any]:
        # The paged state of bitsandbytes claims to be on the CPU, but is on the GPU once it has been loaded.
        device = "cuda" if getattr(tensor, "is_paged", False) else tensor.device.type
        head = [str(tensor.dtype).removeprefix("torch."), device]
        if tensor.dim() == 0 and not tensor.is_complex():
            return ["scalar", *head, tensor.item()]
        start = self.size
        self.size += tensor.numel() * (1 if tensor.dtype in _FLOAT_TYPES else tensor.element_size())
        self.tensors.append((tensor, start, self.size))
        return ["tensor", *head, list(tensor.shape), start, self.size]


class _Decoder:
    def __init__(self, tensors: torch.Tensor, distribute: Distribute, uploads: bool) -> None:
        self._tensors = tensors
        self._distribute = distribute
        self._uploads = uploads

    def decode(self, value: Any) -> Any:
        if not isinstance(value, list):
            return value
        kind, *parts = value
        if kind in _MAPPINGS:
            return _MAPPINGS[kind]({self.decode(key): self.decode(item) for key, item in parts})
        if kind in _SEQUENCES:
            return _SEQUENCES[kind](map(self.decode, parts))
        if kind == "deque":
            return deque(self.decode(parts[1]), parts[0])
        if kind == "bytes":
            return bytes.fromhex(parts[0])
        if kind == "device":
            return torch.device(parts[0] if torch.cuda.is_available() else "cpu")
        if kind == "dtype":
            return getattr(torch, parts[0])
        if kind == "array":
            return self.decode(parts[0]).numpy()
        if kind in ("rows", "replicated"):
            shape = parts[0] if kind == "rows" else None
            return built_from(self.decode(parts[-1]), lambda local: self._distribute(local, shape))
        if kind == "sparse":
            return built_from(self.decode(parts[0]), lambda fields: torch.sparse_coo_tensor(*fields, check_invariants=True))
        if kind == "wrapper":
            return built_from(self.decode(parts[0]), lambda fields: put_together(**fields))
        return self._tensor(kind, parts)

    def _tensor(self, kind: str, parts: list[Any]) -> torch.Tensor | PendingTensor:
        dtype = getattr(torch, parts[0])
        device = "cuda" if parts[1] == "cuda" and torch.cuda.is_available() else "cpu"
        if kind == "scalar":
            return torch.tensor(parts[2], dtype=dtype, device=device)
        shape, start, end = parts[2:]

        def read(target: str) -> torch.Tensor:
            values = _with_own_storage(self._tensors[start:end]).to(target, dtype if dtype in _FLOAT_TYPES else torch.uint8)
            return values.view(dtype).view(shape)

        if device == "cpu" or self._uploads:
            return read(device)
        return PendingTensor(partial(read, device), on_host=partial(read, "cpu"))
