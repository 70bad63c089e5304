"""The messages between a script and a trainer.

A message is its length in 8 bytes, the length of its header in 4, the header as JSON, and then the raw bytes of its attachments, whose
forms the header lists. training/spread/stream.ts reads only the first length. A message of length 0 shows that its sender is alive.
Only a trainer unpickles an attachment. The last attachments may take a lane between two GPUs instead, and then do not count in the length.
"""

import contextlib
import ctypes
import json
import queue
import select
import socket
import struct
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch

from ...compat.torch_calls import address_of, empty_in_order, unobserved
from .streams import mark, own_stream, wait_for_mark

Header = dict[str, Any]
# A tensor's type, its shape, the order of its dimensions in memory, whether it is on the device that computes, and whether it takes a lane.
Form = tuple[str, list[int], list[int], bool, bool]

CPU = torch.device("cpu")
_MAX_HEADER_BYTES = 64 * 2**20
# A tensor is copied and passed on in pieces of this size.
PIECE_BYTES = 4 * 2**20


class Lane(Protocol):
    device: torch.device

    def transfer(self, values: torch.Tensor, is_sender: bool) -> None: ...

    def close(self) -> None: ...


@dataclass
class Attachment:
    """A tensor to send. If `on_copied` is set, the tensor may change meanwhile, and the function gets the values that are sent."""

    tensor: torch.Tensor
    on_copied: Callable[[torch.Tensor], None] | None = None
    by_lane: bool = False


def form_of(tensor: torch.Tensor, device: torch.device, by_lane: bool = False) -> Form:
    dims = list(range(tensor.ndim))
    order = dims if tensor.is_contiguous() else sorted(dims, key=lambda dim: -tensor.stride()[dim])
    return str(tensor.dtype).removeprefix("torch."), list(tensor.shape), order, tensor.device == device, by_lane


def allocate(form: Form, device: torch.device) -> torch.Tensor:
    name, shape, order, is_on_device, _ = form
    dtype = getattr(torch, name)
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"{name} is not a type of tensors")
    return empty_in_order(shape, order, dtype, device if is_on_device else CPU)


def memory_of(tensor: torch.Tensor) -> memoryview:
    """Returns the bytes of a tensor on the CPU that has no gaps. The caller must keep the tensor alive."""
    return memoryview((ctypes.c_char * tensor.nbytes).from_address(address_of(tensor)) if tensor.nbytes else b"")


def bytes_of(tensor: torch.Tensor, form: Form) -> torch.Tensor:
    """Returns a tensor's bytes in the order of its form. For a result of `allocate`, they are a view that autograd does not watch."""
    with unobserved():
        values = tensor.data.resolve_conj().resolve_neg().permute(form[2]).contiguous()
        return values.as_strided([values.numel()], [1]).view(torch.uint8)


def pieces_of(values: torch.Tensor) -> list[torch.Tensor]:
    with unobserved():
        return [values[start : start + PIECE_BYTES] for start in range(0, len(values), PIECE_BYTES)]


@dataclass
class _Message:
    start: bytes
    attachments: list[tuple[Attachment, Form]]
    # The event after which the tensors on a GPU have their values.
    ready: Any = None


class Connection:
    """One end of the connection. A thread sends its messages in order, so that the caller can compute meanwhile."""

    def __init__(self, connection: socket.socket, heartbeat_seconds: float | None = None) -> None:
        self.bytes_sent = self.bytes_received = 0
        self._socket = connection
        self._heartbeat_seconds = heartbeat_seconds
        self._outbox: queue.SimpleQueue[_Message | None] = queue.SimpleQueue()
        self._lane: Lane | None = None
        threading.Thread(target=self._send_all, name="gradmesh sender", daemon=True).start()

    def send(
        self, header: Header, device: torch.device, tensors: Sequence[torch.Tensor | Attachment] = (), blobs: Sequence[bytes] = ()
    ) -> int:
        """Queues a message, and returns its size. The header gets the keys `blobs` and `forms`."""
        given = [item if isinstance(item, Attachment) else Attachment(item) for item in tensors]
        attachments: list[tuple[Attachment, Form]] = []
        # The process that carries the socket's bytes may wait for the end of a message, so none may follow a transfer in the lane.
        by_lane = self._lane is not None and self._lane.device == device
        for item in reversed(given):
            by_lane = by_lane and item.by_lane and item.tensor.device == device
            with unobserved():
                attachments.append((Attachment(item.tensor.detach(), item.on_copied), form_of(item.tensor, device, by_lane)))
        forms = [form for _, form in reversed(attachments)]
        text = json.dumps({**header, "blobs": [len(blob) for blob in blobs], "forms": forms}).encode()
        length = 4 + len(text) + sum(map(len, blobs)) + sum(item.tensor.nbytes for item, form in attachments if not form[4])
        ready = mark(device) if any(form[3] for form in forms) else None
        self._outbox.put(_Message(b"".join([struct.pack("<QI", length, len(text)), text, *blobs]), attachments, ready))
        return length

    def adopt(self, lane: Lane) -> None:
        """Takes a lane to the same peer. It closes with the connection, which ends a transfer that waits for a dead peer."""

        def close_at_hangup() -> None:
            self.wait_for_hangup()
            lane.close()

        self._lane = lane
        threading.Thread(target=close_at_hangup, name="gradmesh lane", daemon=True).start()

    def wait_for_hangup(self) -> None:
        """Returns when either end has closed the connection."""
        poll = select.poll()
        poll.register(self._socket, select.POLLRDHUP)
        poll.poll()

    def has_input(self, timeout_seconds: float) -> bool:
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        return bool(poll.poll(1000 * timeout_seconds))

    def receive(self) -> Header:
        """Returns the next header. The caller must then read its blobs and its tensors, in that order."""
        while self.read(8) == bytes(8):
            pass
        (length,) = struct.unpack("<I", self.read(4))
        if length > _MAX_HEADER_BYTES:
            raise ValueError(f"a header of {length} bytes is too large")
        header: Header = json.loads(self.read(length))
        return header

    def read(self, length: int) -> bytes:
        data = bytearray(length)
        self._fill(memoryview(data))
        return bytes(data)

    def read_into(self, tensor: torch.Tensor, form: Form, on_piece: Callable[[torch.Tensor], None] | None = None) -> torch.Tensor:
        """Fills a result of `allocate`. Autograd does not notice, as it does not notice a write through `data`."""
        for piece in pieces_of(bytes_of(tensor, form)):
            with unobserved():
                self._read_piece(piece, form[4])
            self.bytes_received += len(piece)
            if on_piece is not None:
                on_piece(piece)
        return tensor

    def read_tensors(self, header: Header) -> list[torch.Tensor]:
        """Reads all tensors of a message. Only those that take the lane end up on a GPU."""
        return [self.read_into(allocate(form, self._open_lane().device if form[4] else CPU), form) for form in header["forms"]]

    def close(self) -> None:
        self._outbox.put(None)
        # The other end may have closed it already.
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def forget(self) -> None:
        """Closes the descriptor that a forked process has inherited, and leaves the connection to its parent."""
        self._socket.close()

    def _read_piece(self, piece: torch.Tensor, by_lane: bool) -> None:
        if by_lane:
            return self._open_lane().transfer(piece, is_sender=False)
        staged = piece if piece.device == CPU else torch.empty_like(piece, device=CPU)
        self._fill(memory_of(staged))
        if staged is not piece:
            piece.copy_(staged)
        return None

    def _open_lane(self) -> Lane:
        if self._lane is None:
            raise ConnectionError("the connection has no lane")
        return self._lane

    def _fill(self, memory: memoryview) -> None:
        while len(memory):
            count = self._socket.recv_into(memory, len(memory), socket.MSG_WAITALL)
            if count == 0:
                raise ConnectionError("the connection was closed")
            memory = memory[count:]

    def _send_all(self) -> None:
        # The closed connection tells both ends.
        with contextlib.suppress(OSError), contextlib.closing(self):
            while self._send_next():
                pass

    def _send_next(self) -> bool:
        try:
            message = self._outbox.get(timeout=self._heartbeat_seconds)
        except queue.Empty:
            message = _Message(bytes(8), [])
        if message is None:
            return False
        self._socket.sendall(message.start, socket.MSG_NOSIGNAL)
        while message.attachments:
            attachment, form = message.attachments.pop()
            with own_stream(attachment.tensor.device):
                wait_for_mark(message.ready, attachment.tensor)
                self._send_tensor(attachment, form)
        return True

    def _send_tensor(self, attachment: Attachment, form: Form) -> None:
        tensor = attachment.tensor
        if attachment.on_copied is not None:
            tensor = tensor.clone()
            attachment.on_copied(tensor)
        for piece in pieces_of(bytes_of(tensor, form)):
            if form[4]:
                self._open_lane().transfer(piece, is_sender=True)
            else:
                staged = piece.cpu()
                self._socket.sendall(memory_of(staged), socket.MSG_NOSIGNAL)
            self.bytes_sent += len(piece)
