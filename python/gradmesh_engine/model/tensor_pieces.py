"""Stores the safetensors files of a job's result in pieces, so that equal tensors take space once. jobs/tensor-names.ts has the format."""

import contextlib
import hashlib
import json
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from ..errors import UsageError
from ..node.channel import memory_of
from .quantized import dequantized
from .state_dict import file_layout, stored_tensors, write_durably

FOLDER = "tensors"
# A smaller file stays whole.
MIN_FILE_BYTES = 2**24
# Frozen tensors are divided among pieces, so that one which differs between runs, such as a random head, costs only its own piece.
_MAX_FROZEN_PIECES = 16
_MIN_PIECE_BYTES = 2**22
# Small tensors are often equal by chance, so sharing them would make a frozen piece depend on the trained values.
_MIN_SHARED_BYTES = 2**16
# The name of an index adds about 90 characters, and a job's file has at most 256.
_MAX_NAME_LENGTH = 160
_SAMPLED_BYTES = 64
_COMPARED_BYTES = 2**22
# The draft of an index has this in place of the name of the checkpoint's piece. training/trainer/session/checkpoint-piece.ts replaces it.
_PLACEHOLDER = "checkpoint"

# The files that this process has added. A script may save its result several times, and the node hears only of the last one.
_added: set[Path] = set()


@dataclass
class _Piece:
    prefix: str = ""
    tensors: list[torch.Tensor] = field(default_factory=list)
    size: int = 0
    digest: Any = field(default_factory=hashlib.sha256)

    @property
    def name(self) -> str:
        return f"{FOLDER}/{self.prefix}{self.digest.hexdigest()}"

    def append(self, tensor: torch.Tensor, size: int) -> _Extent:
        self.tensors.append(tensor)
        self.size += size
        return _Extent(self, self.size - size, size)

    def chunks(self) -> Iterator[memoryview]:
        """Holds one tensor at a time on the host."""
        for tensor in self.tensors:
            data = _bytes_of(tensor)
            for start in range(0, len(data), _COMPARED_BYTES):
                yield memory_of(data)[start : start + _COMPARED_BYTES]


class _Checkpoint(_Piece):
    @property
    def name(self) -> str:
        return _PLACEHOLDER


@dataclass
class _Extent:
    piece: _Piece
    offset: int
    size: int


class TensorPieces:
    """Writes one result into a job's folder. The tensors must not change meanwhile.

    Args:
        checkpoint: A safetensors file that the trainer will make a piece. A large tensor that is equal to one of its own is not written.
    """

    def __init__(self, folder: str, checkpoint: str | None = None) -> None:
        self._folder = Path(folder)
        self._names: list[str] = []
        # The large tensors that a piece has, by a sample of their bytes.
        self._stored: dict[tuple[int, bytes], tuple[torch.Tensor, _Extent]] = {}
        self._checkpoint = _Checkpoint()
        if checkpoint is not None:
            self._offer_tensors_of(checkpoint)

    def _offer_tensors_of(self, checkpoint: str) -> None:
        content = torch.from_file(checkpoint, size=os.path.getsize(checkpoint), dtype=torch.uint8, device="cpu")
        for name, stored in stored_tensors(checkpoint, "the last checkpoint").items():
            if stored.size >= _MIN_SHARED_BYTES and not name.startswith("@"):
                data = content[stored.position : stored.position + stored.size]
                self._stored.setdefault(_key_of(data), (data, _Extent(self._checkpoint, stored.position, stored.size)))

    def add(self, name: str, tensors: dict[str, torch.Tensor], metadata: dict[str, str], frozen: set[str]) -> None:
        """Stores the file that `save_tensors` would write. `frozen` names the tensors that other runs are likely to have too."""
        header, ordered = file_layout(tensors, metadata)
        self._add(name, header, [(tensor, key in frozen) for key, tensor in ordered])
        # An earlier stage of the script may have had a small model.
        (self._folder / name).unlink(missing_ok=True)

    def replace(self, name: str) -> bool:
        """Stores a file of the job's folder and deletes it, if it is a large safetensors file. Returns whether it is."""
        path = self._folder / name
        if path.suffix != ".safetensors" or len(name) > _MAX_NAME_LENGTH or path.stat().st_size < MIN_FILE_BYTES:
            return False
        try:
            starts = sorted(tensor.position for tensor in stored_tensors(str(path), name).values())
        except UsageError:
            return False  # The library that has written the file knows further types.
        content = torch.from_file(str(path), size=path.stat().st_size, dtype=torch.uint8, device="cpu")
        header, *tensors = content.tensor_split(starts)
        self._add(name, bytes(memory_of(header)), [(tensor, False) for tensor in tensors])
        path.unlink()
        return True

    def finish(self) -> list[str]:
        """Deletes what is left of this process's earlier results, and returns the names of the pieces and indexes."""
        for path in _added - {self._folder / name for name in self._names}:
            path.unlink(missing_ok=True)
            path.with_name(f"{path.name}.part").unlink(missing_ok=True)
            _added.remove(path)
        return self._names

    def _add(self, name: str, header: bytes, tensors: Sequence[tuple[torch.Tensor, bool]]) -> None:
        frozen_bytes = sum(tensor.numel() * tensor.element_size() for tensor, is_frozen in tensors if is_frozen)
        # With a power of two, the pieces stay the same if the total differs a little.
        piece_bytes = max(_MIN_PIECE_BYTES, 1 << (frozen_bytes // _MAX_FROZEN_PIECES).bit_length())
        whole = hashlib.sha256()
        # For as long as one piece has all of the file, the two share a hash.
        own, frozen = _Piece(digest=whole), [_Piece("frozen-")]
        extents: list[_Extent] = []
        with ThreadPoolExecutor(1) as pool:
            for tensor, is_frozen in [(torch.frombuffer(bytearray(header), dtype=torch.uint8), False), *tensors]:
                if tensor.numel() == 0:
                    continue
                data = _bytes_of(tensor)
                if frozen[-1].size >= piece_bytes:
                    frozen.append(_Piece("frozen-"))
                piece = frozen[-1] if is_frozen else own
                extent, is_new = self._place(tensor, data, piece)
                extents.append(extent)
                if own.digest is whole and (is_frozen or not is_new):
                    own.digest = whole.copy()
                hashing = pool.submit(whole.update, memory_of(data))
                if is_new and piece.digest is not whole:
                    piece.digest.update(memory_of(data))
                hashing.result()
        for piece in [own, *frozen]:
            if piece.size > 0:
                self._write(piece)
        index = f"{FOLDER}/{name}.{sum(extent.size for extent in extents)}.{whole.hexdigest()}"
        path, text = self._register(index), json.dumps({"format": 1, "extents": _joined(extents)})
        draft = path.with_name(f"{path.name}.part")
        if any(extent.piece is self._checkpoint for extent in extents):
            draft.write_text(text)
        else:
            draft.unlink(missing_ok=True)
            write_durably(str(path), [text.encode()])

    def _place(self, tensor: torch.Tensor, data: torch.Tensor, piece: _Piece) -> tuple[_Extent, bool]:
        """Adds a tensor to `piece` unless an equal one has been stored. Returns where its bytes are, and whether it has added them."""
        if len(data) < _MIN_SHARED_BYTES:
            return piece.append(tensor, len(data)), True
        key = _key_of(data)
        if key in self._stored and _are_equal(_bytes_of(self._stored[key][0]), data):
            return self._stored[key][1], False
        extent = piece.append(tensor, len(data))
        if key not in self._stored or self._stored[key][1].piece is self._checkpoint:
            self._stored[key] = (tensor, extent)
        return extent, True

    def _write(self, piece: _Piece) -> None:
        """Links to the piece of another job on this node if there is one. Its content is compared, because a disk may have damaged it."""
        path = self._register(piece.name)
        for job in [self._folder, *self._folder.parent.iterdir()] if piece.prefix else []:
            # The job may be deleted at any time, and the file system may have no hard links.
            with contextlib.suppress(OSError):
                if _holds(job / piece.name, piece):
                    if job != self._folder:
                        os.link(job / piece.name, path)
                    return
        write_durably(str(path), piece.chunks())

    def _register(self, name: str) -> Path:
        path = self._folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        # The node may have offered a file that an earlier process has written.
        if not path.exists():
            _added.add(path)
        if name not in self._names:
            self._names.append(name)
        return path


def _bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a tensor's bytes on the host. It copies them only if it has to."""
    dense = dequantized(tensor).detach().cpu().contiguous()
    # A dimension of size 1 may have any stride, which the view would refuse.
    return dense.as_strided([dense.numel()], [1]).view(torch.uint8)


def _key_of(data: torch.Tensor) -> tuple[int, bytes]:
    """Returns the size of a tensor's bytes and a sample of them."""
    # An odd stride meets every byte of a number.
    return len(data), bytes(data[:: len(data) // _SAMPLED_BYTES | 1].tolist())


def _are_equal(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Compares the bytes of two tensors of one size. PyTorch compares four at a time about as fast as one."""
    if all(data.data_ptr() % 4 == 0 and data.storage_offset() % 4 == 0 and len(data) % 4 == 0 for data in (first, second)):
        return torch.equal(first.view(torch.int32), second.view(torch.int32))
    return torch.equal(first, second)


def _holds(path: Path, piece: _Piece) -> bool:
    with open(path, "rb") as file:
        # A bytearray compares much faster with a memoryview than bytes do.
        return all(bytearray(file.read(len(chunk))) == chunk for chunk in piece.chunks()) and not file.read(1)


def _joined(extents: Sequence[_Extent]) -> list[tuple[str, int, int]]:
    """Returns the extents as an index has them, with one entry for those that follow each other in a piece."""
    joined: list[tuple[str, int, int]] = []
    for extent in extents:
        name, offset, size = joined[-1] if joined else ("", 0, 0)
        if name == extent.piece.name and offset + size == extent.offset:
            joined[-1] = (name, offset, size + extent.size)
        else:
            joined.append((extent.piece.name, extent.offset, extent.size))
    return joined
