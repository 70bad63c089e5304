"""The messages between a script and a trainer.

A message is its length in 8 bytes, the length of its header in 4, the header as JSON, and then the raw bytes of its attachments, whose
forms the header lists. training/spread/stream.ts reads only the first length. A message of length 0 shows that its sender is alive.
Only a trainer unpickles an attachment.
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
from typing import Any

import torch

from ...compat.torch_calls import address_of, empty_in_order

Header = dict[str, Any]
# A tensor's type, its shape, the order of its dimensions in memory, and whether it is on the device that computes.
Form = tuple[str, list[int], list[int], bool]

CPU = torch.device("cpu")
_MAX_HEADER_BYTES = 64 * 2**20


@dataclass
class Attachment:
    """A tensor to send. If `on_copied` is set, the tensor may change meanwhile, and the function gets the values that are sent."""

    tensor: torch.Tensor
    on_copied: Callable[[torch.Tensor], None] | None = None


def form_of(tensor: torch.Tensor, device: torch.device) -> Form:
    dims = list(range(tensor.ndim))
    order = dims if tensor.is_contiguous() else sorted(dims, key=lambda dim: -tensor.stride()[dim])
    return str(tensor.dtype).removeprefix("torch."), list(tensor.shape), order, tensor.device == device


def allocate(form: Form, device: torch.device) -> torch.Tensor:
    name, shape, order, is_on_device = form
    dtype = getattr(torch, name)
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"{name} is not a type of tensors")
    return empty_in_order(shape, order, dtype, device if is_on_device else CPU)


def memory_of(tensor: torch.Tensor) -> memoryview:
    """Returns the bytes of a tensor on the CPU that has no gaps. The caller must keep the tensor alive."""
    return memoryview((ctypes.c_char * tensor.nbytes).from_address(address_of(tensor)) if tensor.nbytes else b"")


class Connection:
    """One end of the connection. A thread sends its messages in order, so that the caller can compute meanwhile."""

    def __init__(self, connection: socket.socket, heartbeat_seconds: float | None = None) -> None:
        self.bytes_sent = 0
        self._socket = connection
        self._heartbeat_seconds = heartbeat_seconds
        self._outbox: queue.SimpleQueue[tuple[bytes, list[tuple[Attachment, Form]]] | None] = queue.SimpleQueue()
        threading.Thread(target=self._send_all, name="gradmesh sender", daemon=True).start()

    def send(
        self, header: Header, device: torch.device, tensors: Sequence[torch.Tensor | Attachment] = (), blobs: Sequence[bytes] = ()
    ) -> int:
        """Queues a message, and returns its size. The header gets the keys `blobs` and `forms`."""
        given = [item if isinstance(item, Attachment) else Attachment(item) for item in tensors]
        attachments = [Attachment(item.tensor.detach(), item.on_copied) for item in given]
        forms = [form_of(item.tensor, device) for item in attachments]
        text = json.dumps({**header, "blobs": [len(blob) for blob in blobs], "forms": forms}).encode()
        length = 4 + len(text) + sum(map(len, blobs)) + sum(item.tensor.nbytes for item in attachments)
        self._outbox.put((b"".join([struct.pack("<QI", length, len(text)), text, *blobs]), list(zip(attachments, forms, strict=True))))
        return length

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

    def read_into(self, tensor: torch.Tensor, form: Form) -> torch.Tensor:
        """Fills a result of `allocate`. Autograd does not notice, as it does not notice a write through `data`."""
        staged = tensor if tensor.device == CPU else allocate(form, CPU)
        self._fill(memory_of(staged))
        if staged is not tensor:
            tensor.data.copy_(staged)
        return tensor

    def close(self) -> None:
        self._outbox.put(None)
        # The other end may have closed it already.
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def forget(self) -> None:
        """Closes the descriptor that a forked process has inherited, and leaves the connection to its parent."""
        self._socket.close()

    def _fill(self, memory: memoryview) -> None:
        while len(memory):
            count = self._socket.recv_into(memory, len(memory), socket.MSG_WAITALL)
            if count == 0:
                raise ConnectionError("the connection was closed")
            memory = memory[count:]

    def _send_all(self) -> None:
        # After any error, the closed connection tells both ends.
        with contextlib.suppress(Exception), contextlib.closing(self):
            while self._send_next():
                pass

    def _send_next(self) -> bool:
        try:
            message = self._outbox.get(timeout=self._heartbeat_seconds)
        except queue.Empty:
            message = bytes(8), []
        if message is None:
            return False
        start, attachments = message
        self._socket.sendall(start, socket.MSG_NOSIGNAL)
        attachments.reverse()
        while attachments:
            attachment, form = attachments.pop()
            tensor = attachment.tensor
            if attachment.on_copied is not None:
                tensor = tensor.clone()
                attachment.on_copied(tensor)
            values = tensor.resolve_conj().resolve_neg().permute(form[2]).contiguous().cpu()
            self._socket.sendall(memory_of(values), socket.MSG_NOSIGNAL)
            self.bytes_sent += values.nbytes
        return True
