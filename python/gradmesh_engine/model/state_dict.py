"""Reads and writes a module's `state_dict` as a safetensors file."""

import itertools
import json
import mmap
import os
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from ..errors import UsageError, examples, logger
from ..node.channel import bytes_of
from .quantized import dequantized

_TYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U8": torch.uint8,
    "BOOL": torch.bool,
    "C64": torch.complex64,
    "U64": torch.uint64,
    "U32": torch.uint32,
    "U16": torch.uint16,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
}
_TYPE_NAMES = {dtype: name for name, dtype in _TYPES.items()}
# The safetensors library has the same limit.
_MAX_HEADER_BYTES = 100_000_000


@dataclass
class StoredTensor:
    dtype: torch.dtype
    shape: torch.Size
    # The tensor's range in its file, in bytes.
    position: int
    size: int


def is_storable(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.dtype in _TYPE_NAMES and value.layout == torch.strided


def check_storable(model: nn.Module, shares_extra_state: bool = False) -> None:
    for name, value in model.state_dict().items():
        if not (is_storable(value) or (shares_extra_state and name.endswith("_extra_state"))):
            advice = "let get_extra_state() return a tensor" if name.endswith("_extra_state") else "keep its state in dense tensors"
            raise UsageError(f"'{name}' of the module's state_dict cannot be stored as safetensors; {advice}")


def extra_state(model: nn.Module) -> dict[str, torch.Tensor]:
    """Returns copies of what the layers' get_extra_state() methods return."""
    return {name: value.clone() for name, value in model.state_dict().items() if name.endswith("_extra_state")}


def loading_problem(model: nn.Module) -> str | None:
    """Returns why a strict load of the saved model would fail. A plain dictionary lacks the layers' versions, as the file does."""
    try:
        model.load_state_dict(dict(model.state_dict()))
    except Exception as error:
        return " ".join(str(error).split())[:300]
    return None


def header_of(tensors: Iterable[tuple[str, torch.Tensor]], metadata: dict[str, str]) -> bytes:
    """Returns the start of a safetensors file in which these tensors follow in order."""
    header: dict[str, object] = {"__metadata__": {**metadata, "format": "pt"}}
    offset = 0
    for name, tensor in tensors:
        end = offset + tensor.numel() * tensor.element_size()
        header[name] = {"dtype": _TYPE_NAMES[tensor.dtype], "shape": list(tensor.shape), "data_offsets": [offset, end]}
        offset = end
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    return struct.pack("<Q", len(text)) + text


def save_weights(model: nn.Module, path: str, metadata: dict[str, str]) -> None:
    """Writes every key, so tied weights are repeated and `load_state_dict` finds nothing missing. The file appears once it is complete."""
    save_tensors(storable_state(model, os.path.basename(path)), path, metadata)


def storable_state(model: nn.Module, label: str) -> dict[str, torch.Tensor]:
    """Returns the dense tensors of a `state_dict`, and logs what the file `label` therefore lacks."""
    state = model.state_dict()
    left_out = [name for name, value in state.items() if not is_storable(value)]
    if left_out:
        logger.info(f"{label} lacks {examples(left_out)}, because it holds only dense tensors; torch.save keeps all")
    return {name: value for name, value in state.items() if name not in left_out}


def file_layout(named: dict[str, torch.Tensor], metadata: dict[str, str]) -> tuple[bytes, list[tuple[str, torch.Tensor]]]:
    """Returns the start of a safetensors file, and its tensors in the order in which they follow."""
    # With the larger types first, every tensor is aligned.
    tensors = sorted(named.items(), key=lambda item: -item[1].element_size())
    return header_of(tensors, metadata), tensors


def save_tensors(named: dict[str, torch.Tensor], path: str, metadata: dict[str, str]) -> None:
    header, tensors = file_layout(named, metadata)
    write_durably(path, itertools.chain([header], (bytes_of(dequantized(tensor)) for _, tensor in tensors)))


def write_durably(path: str, chunks: Iterable[bytes | memoryview]) -> None:
    """Creates or replaces a file, which appears once it is complete and on disk."""
    temporary = f"{path}.{os.getpid()}.tmp"
    with open(temporary, "wb") as file:
        flushed = 0
        for chunk in chunks:
            file.write(chunk)
            # The node's writes to its database would otherwise wait behind the flush of the whole file.
            if file.tell() - flushed >= 2**24:
                os.fsync(file.fileno())
                flushed = file.tell()
        file.flush()
        os.fsync(file.fileno())
    os.replace(temporary, path)


def load_weights(model: nn.Module, path: str, label: str, strict: bool, prefix: str = "") -> list[str]:
    """Loads tensors by name, and returns notes on those that have no counterpart. `label` names the file in messages."""
    given, notes = match_weights(model, read_tensors(path, label), label, strict, prefix)
    model.load_state_dict(given, strict=False)
    return notes


def match_weights[Stored: (torch.Tensor, StoredTensor)](
    model: nn.Module, stored: dict[str, Stored], label: str, strict: bool, prefix: str = ""
) -> tuple[dict[str, Stored], list[str]]:
    """Returns the tensors of a file by the module's names for them, and notes on those that have no counterpart.

    With a `prefix`, the module is the submodule of that name in the file.
    """
    if prefix:
        stored = {uncompiled(name).removeprefix(prefix): tensor for name, tensor in stored.items() if uncompiled(name).startswith(prefix)}
    own = model.state_dict(keep_vars=True)
    # torch.compile adds a part to the names, which should not keep weights from loading with or without it.
    own_names = {uncompiled(name): name for name in own}
    given = {own_names.get(uncompiled(name), name): tensor for name, tensor in stored.items()}
    for name in given.keys() & own.keys():
        if given[name].shape != own[name].shape and not name.endswith("_extra_state"):
            raise UsageError(
                f"{label}: '{name}' has the shape {list(given[name].shape)}, but the module's is {list(own[name].shape)}; "
                "change the module, or remove the tensor from the file"
            )
    loaded = {id(own[name]) for name in given if name in own}
    missing = [name for name, tensor in own.items() if id(tensor) not in loaded]
    unused = [name for name in given if name not in own]
    if not loaded or (strict and (missing or unused)):
        raise UsageError(
            f"{label} does not fit the module: it lacks {examples(missing) or 'nothing'}, and the module has no place for "
            f"{examples(unused) or 'nothing'}; give the weights of this module"
        )
    notes = [f"{len(missing)} of the module's tensors are not in {label} and keep their initial values: {examples(missing)}"]
    return given, notes * bool(missing) + [f"{len(unused)} of the tensors in {label} are not used: {examples(unused)}"] * bool(unused)


def read_metadata(path: str) -> dict[str, str]:
    """Returns the metadata of a file that `load_weights` has accepted."""
    with open(path, "rb") as file:
        header: dict[str, Any] = json.loads(file.read(struct.unpack("<Q", file.read(8))[0]))
    return header.get("__metadata__") or {}


def uncompiled(name: str) -> str:
    return name.replace("_orig_mod.", "")


def stored_tensors(path: str, label: str) -> dict[str, StoredTensor]:
    """Reads and checks the header of a safetensors file."""
    try:
        with open(path, "rb") as file:
            size, length = os.fstat(file.fileno()).st_size, struct.unpack("<Q", file.read(8))[0]
            if length > _MAX_HEADER_BYTES:
                raise ValueError
            header = json.loads(file.read(length))
        tensors = {}
        for name, entry in header.items():
            if name == "__metadata__":
                continue
            begin, end = entry["data_offsets"]
            tensors[name] = tensor = StoredTensor(_TYPES[entry["dtype"]], torch.Size(entry["shape"]), 8 + length + begin, end - begin)
            if not 0 <= begin <= end <= size - 8 - length or tensor.size != tensor.shape.numel() * tensor.dtype.itemsize:
                raise ValueError
        return tensors
    except ValueError, KeyError, TypeError, AttributeError, RuntimeError, struct.error:
        raise UsageError(f"{label} is not a complete safetensors file; write it with safetensors.torch.save_model") from None


def read_tensors(path: str, label: str) -> dict[str, torch.Tensor]:
    stored = stored_tensors(path, label)
    with open(path, "rb") as file:
        memory = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)

    def view(tensor: StoredTensor) -> torch.Tensor:
        if tensor.size == 0:
            return torch.empty(tensor.shape, dtype=tensor.dtype)
        return torch.frombuffer(memory, dtype=tensor.dtype, count=tensor.shape.numel(), offset=tensor.position).view(tensor.shape)

    return {name: view(tensor) for name, tensor in stored.items()}
