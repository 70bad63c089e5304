"""Carries tensors between the stages of a pipeline, on the mesh's channels.

A message is the length of its head as a little-endian 32-bit integer, the head in JSON, and the elements of its tensors. It travels in
pieces, so that the trainer's event loop never copies much at once. The head has the shapes, so every batch may have another one.
"""

import contextlib
import ctypes
import json
import struct
import time
from collections.abc import Iterator
from dataclasses import dataclass

import torch

from ..devices.transfers import has_streams
from ..node.channel import Message
from .split import Peers

_LENGTH = struct.Struct("<I")
_PIECE_BYTES = 4 << 20
_STREAMED_VALUES = 1_000_000


@dataclass
class Packet:
    """A message between two stages. Its header travels as JSON."""

    header: Message
    tensors: list[torch.Tensor]


def describe_tensor(tensor: torch.Tensor) -> Message:
    return {"shape": list(tensor.shape), "dtype": str(tensor.dtype).removeprefix("torch.")}


class Link:
    """The messages between two stages arrive in order. Once the generation has ended, each call raises `AbortedError`."""

    def __init__(self, peers: Peers, device: torch.device) -> None:
        self._peers = peers
        # A GPU copies to and from pinned memory without holding up the host.
        self._pins = has_streams(device)
        self._waited_seconds = 0.0

    def send(self, stage: int, packet: Packet, wait: bool = False) -> None:
        """Queues a message in the trainer. With `wait`, it keeps pace with the receiver instead, which saves the memory for that."""
        tensors = _on_host([tensor.detach() for tensor in packet.tensors])
        head = json.dumps({"note": packet.header, "tensors": [describe_tensor(tensor) for tensor in tensors]}).encode()
        piece = bytearray(_LENGTH.pack(len(head)) + head)
        with self.waiting():
            for rest in map(_memory_of, tensors):
                while rest:
                    if len(piece) >= _PIECE_BYTES:
                        self._peers.send(stage, piece, wait)
                        piece.clear()
                    room = _PIECE_BYTES - len(piece)
                    piece += rest[:room]
                    rest = rest[room:]
            self._peers.send(stage, piece, wait)

    def receive(self, stage: int) -> Packet:
        """Returns the next message of a stage, with its tensors on the host."""
        with self.waiting():
            piece = memoryview(self._peers.receive(stage))
            end = _LENGTH.size + _LENGTH.unpack_from(piece)[0]
            head, piece = json.loads(bytes(piece[_LENGTH.size : end])), piece[end:]
            tensors = [
                torch.empty(entry["shape"], dtype=getattr(torch, entry["dtype"]), pin_memory=self._pins) for entry in head["tensors"]
            ]
            for rest in map(_memory_of, tensors):
                while rest:
                    piece = piece or memoryview(self._peers.receive(stage))
                    count = min(len(rest), len(piece))
                    rest[:count] = piece[:count]
                    rest, piece = rest[count:], piece[count:]
        return Packet(head["note"], tensors)

    def stream(self, stage: int, tensor: torch.Tensor | None) -> None:
        """Sends a tensor of any size at the pace of `streamed`, so that no process holds a second copy of it."""
        pieces = [] if tensor is None else tensor.detach().flatten().split(_STREAMED_VALUES)
        self.send(stage, Packet({"pieces": len(pieces)}, []))
        for piece in pieces:
            self.send(stage, Packet({}, [piece]), wait=True)

    def streamed(self, stage: int) -> Iterator[tuple[slice, torch.Tensor]]:
        """Yields the ranges of the flattened tensor with their values."""
        for index in range(self.receive(stage).header["pieces"]):
            yield slice(index * _STREAMED_VALUES, (index + 1) * _STREAMED_VALUES), self.receive(stage).tensors[0]

    def take_waited_ms(self) -> float:
        """Returns the time that this stage has spent on messages instead of computing, since the last call."""
        waited, self._waited_seconds = self._waited_seconds, 0
        return 1000 * waited

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        started = time.perf_counter()
        try:
            yield
        finally:
            self._waited_seconds += time.perf_counter() - started


def _on_host(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Returns contiguous tensors. It waits once for a GPU, however many tensors that holds."""
    devices = {tensor.device for tensor in tensors if has_streams(tensor.device)}
    copies = [
        torch.empty(tensor.shape, dtype=tensor.dtype, pin_memory=True).copy_(tensor, non_blocking=True)
        if tensor.device in devices
        else tensor.cpu().contiguous()
        for tensor in tensors
    ]
    for device in devices:
        torch.cuda.current_stream(device).synchronize()
    return copies


def _memory_of(tensor: torch.Tensor) -> memoryview:
    return memoryview((ctypes.c_char * tensor.nbytes).from_address(tensor.data_ptr()) if tensor.nbytes > 0 else b"").cast("B")
