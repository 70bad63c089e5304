"""A connection between a script and a trainer, or between two trainers.

A packet is its length in 8 bytes, the length of its frame in 4, the `Frame` as JSON, and then the raw bytes of its blobs and tensors.
training/spread/streams/ reads at most the first length. A packet of length 0 shows that its sender is alive. Only a trainer unpickles a
blob. Tensors on a GPU may take a lane instead, all in one transfer, and then do not count in the length.
"""

import collections
import contextlib
import ctypes
import math
import select
import socket
import struct
import threading
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import torch

from ...compat.torch_calls import address_of, empty_in_order, unobserved
from .encoding import Message, decode, encode
from .streams import SideStream, mark, wait_for_mark

CPU = torch.device("cpu")
_MAX_FRAME_BYTES = 64 * 2**20
# Less than this is copied and written at once, which is faster than handing it to another thread.
SMALL_BYTES = 2**18
_READ_AHEAD_BYTES = 2**16
_LENGTHS = struct.Struct("<QI")
_HEARTBEAT = bytes(8)


class Lane(Protocol):
    device: torch.device

    def send(self, values: torch.Tensor, is_valid: torch.Tensor | None) -> None: ...

    def receive(self, size: int, is_checked: bool) -> tuple[torch.Tensor, torch.Tensor | None]: ...

    def check(self) -> None: ...

    def close(self) -> None: ...


@dataclass
class Form(Message):
    dtype: str
    shape: list[int]
    # The dimensions from the slowest to the fastest in memory, or nothing for the usual order.
    order: list[int]
    # Whether the tensor is on the device that computes.
    is_on_device: bool


@dataclass
class Frame(Message):
    body: Any
    # The sizes of the blobs.
    blobs: list[int] = field(default_factory=list)
    forms: list[Form] = field(default_factory=list)
    by_lane: bool = False
    is_checked: bool = False


class Packet(NamedTuple):
    body: Message
    tensors: Sequence[torch.Tensor] = ()
    blobs: Sequence[bytes] = ()
    by_lane: bool = False
    # If this flag on the GPU is given, the receiver gets one too, which also says whether the lane has delivered the values.
    is_valid: torch.Tensor | None = None


class Arrived(NamedTuple):
    tensors: list[torch.Tensor]
    is_valid: torch.Tensor | None = None


def form_of(tensor: torch.Tensor, device: torch.device) -> Form:
    order = [] if tensor.is_contiguous() else sorted(range(tensor.ndim), key=lambda dim: -tensor.stride()[dim])
    return Form(str(tensor.dtype).removeprefix("torch."), list(tensor.shape), order, tensor.device == device)


def _dtype_of(form: Form) -> torch.dtype:
    dtype = getattr(torch, form.dtype)
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"{form.dtype} is not a type of tensors")
    return dtype


def allocate(form: Form, device: torch.device) -> torch.Tensor:
    return empty_in_order(form.shape, form.order or range(len(form.shape)), _dtype_of(form), device if form.is_on_device else CPU)


def _receiving_buffer(form: Form) -> torch.Tensor:
    """The C library does not reuse a freed block for an aligned one of the same size, so PyTorch's own would make the heap grow."""
    size = math.prod(form.shape) * _dtype_of(form).itemsize
    if size < SMALL_BYTES or form.order:
        return allocate(form, CPU)
    with torch.inference_mode(False):
        return torch.frombuffer(bytearray(size), dtype=_dtype_of(form)).view(form.shape)


def memory_of(tensor: torch.Tensor) -> memoryview:
    """Returns the bytes of a tensor on the CPU that has no gaps. The caller must keep the tensor alive."""
    return memoryview((ctypes.c_char * tensor.nbytes).from_address(address_of(tensor)) if tensor.nbytes else b"")


def _dense(tensor: torch.Tensor, form: Form) -> torch.Tensor:
    """Returns the values without gaps, in the order of the form. For a result of `allocate`, that is a view."""
    values = tensor.data.resolve_conj().resolve_neg()
    return (values.permute(form.order) if form.order else values).contiguous()


def _bytes_of(tensor: torch.Tensor, form: Form) -> torch.Tensor:
    return _dense(tensor, form).as_strided([tensor.numel()], [1]).view(torch.uint8)


class _Batch(NamedTuple):
    packets: Iterable[Packet | bytes]
    device: torch.device
    # The event after which the tensors on a GPU have their values.
    ready: Any = None


class Connection:
    """One end of the connection. A thread sends its packets in order, so that the caller can compute meanwhile."""

    def __init__(self, connection: socket.socket, heartbeat_seconds: float | None = None) -> None:
        self.bytes_sent = self.bytes_received = 0
        # All transfers of this connection are queued on it.
        self.stream = SideStream()
        self._socket = connection
        self._heartbeat_seconds = heartbeat_seconds
        # A batch stays here until it has been sent.
        self._outbox: collections.deque[_Batch] = collections.deque()
        self._changed = threading.Condition()
        self._is_closed = False
        self._lane: Lane | None = None
        self._unread = memoryview(b"")
        threading.Thread(target=self._send_all, name="gradmesh sender", daemon=True).start()

    def send(self, packets: Iterable[Packet], device: torch.device = CPU, is_small: bool = False) -> None:
        """Queues packets, between which no others come. The thread takes them one by one, so a generator can make them late.

        Args:
            is_small: Whether they have less than `SMALL_BYTES`.
        """
        if is_small and device.type == "cpu":
            with unobserved():
                self._write_soon(b"".join([bytes(chunk) for packet in packets for chunk in self._chunks_of(packet, device)]))
        else:
            self._queue(_Batch(packets, device, mark(device)))

    def tell(self, body: Message) -> None:
        self.send([Packet(body)], is_small=True)

    def adopt(self, lane: Lane) -> None:
        """Takes a lane to the same peer. It closes with the connection, which ends a transfer that waits for a dead peer."""

        def close_at_hangup() -> None:
            self.wait_for_hangup()
            lane.close()

        self._lane = lane
        threading.Thread(target=close_at_hangup, name="gradmesh lane", daemon=True).start()

    def has_lane_on(self, device: torch.device) -> bool:
        return self._lane is not None and self._lane.device == device

    def check_lane(self) -> None:
        """Raises `ConnectionError` if a transfer that has ended may have left wrong values."""
        if self._lane is not None:
            self._lane.check()

    def wait_for_hangup(self) -> None:
        """Returns when either end has closed the connection."""
        poll = select.poll()
        poll.register(self._socket, select.POLLRDHUP)
        poll.poll()

    def has_input(self, timeout_seconds: float) -> bool:
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        return bool(self._unread or poll.poll(1000 * timeout_seconds))

    def receive(self) -> Frame:
        """Returns the next frame. The caller must then read its blobs and its tensors, in that order."""
        while self.read(8) == _HEARTBEAT:
            pass
        length = int.from_bytes(self.read(4), "little")
        if length > _MAX_FRAME_BYTES:
            raise ValueError(f"a frame of {length} bytes is too large")
        frame = decode(self.read(length).decode())
        if not isinstance(frame, Frame):
            raise ValueError("a packet does not begin with a frame")
        return frame

    def read(self, length: int) -> bytes:
        data = bytearray(length)
        self._fill(memoryview(data))
        return bytes(data)

    def read_tensors(self, frame: Frame, device: torch.device, into: torch.Tensor | None = None) -> Arrived:
        """A lane's transfer is only queued on the current stream.

        Args:
            into: Memory without gaps that a single tensor may be given.
        """
        with unobserved():
            if frame.by_lane:
                return self._read_with_lane(frame, device)
            return Arrived([self._read_tensor(form, device, into) for form in frame.forms])

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify()
        # The other end may have closed it already.
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def forget(self) -> None:
        """Closes the descriptor that a forked process has inherited, and leaves the connection to its parent."""
        self._socket.close()

    def _read_tensor(self, form: Form, device: torch.device, into: torch.Tensor | None = None) -> torch.Tensor:
        fits = into is not None and into.is_cpu and form_of(into, device) == form
        tensor = into if into is not None and fits else _receiving_buffer(form)
        self._fill(memory_of(tensor))
        self.bytes_received += tensor.nbytes
        return tensor.to(device) if form.is_on_device else tensor

    def _read_with_lane(self, frame: Frame, device: torch.device) -> Arrived:
        if self._lane is None:
            raise ConnectionError("the connection has no lane")
        on_host = [None if form.is_on_device else self._read_tensor(form, device) for form in frame.forms]
        forms = [form for form in frame.forms if form.is_on_device]
        sizes = [math.prod(form.shape) * _dtype_of(form).itemsize for form in forms]
        values, is_valid = self._lane.receive(sum(sizes), frame.is_checked)
        self.bytes_received += sum(sizes)
        if len(forms) == 1 and len(forms[0].shape) == 1:
            on_device = [values.view(_dtype_of(forms[0]))]
        else:
            on_device = [allocate(form, device) for form in forms]
            for tensor, form, own in zip(on_device, forms, values.split(sizes), strict=True):
                _bytes_of(tensor, form).copy_(own)
        return Arrived([on_device.pop(0) if tensor is None else tensor for tensor in on_host], is_valid)

    def _fill(self, memory: memoryview) -> None:
        memory = memory.cast("B")
        while memory:
            if self._unread:
                count = min(len(memory), len(self._unread))
                memory[:count] = self._unread[:count]
                self._unread = self._unread[count:]
            elif len(memory) >= _READ_AHEAD_BYTES:
                count = self._socket.recv_into(memory, len(memory), socket.MSG_WAITALL)
            else:
                self._unread = memoryview(self._socket.recv(_READ_AHEAD_BYTES))
                if self._unread:
                    continue
                count = 0
            if count == 0:
                raise ConnectionError("the connection was closed")
            memory = memory[count:]

    def _chunks_of(self, packet: Packet, device: torch.device) -> Iterator[bytes | memoryview]:
        """Yields what the socket carries, each chunk being valid until the next, and then queues what the lane does."""
        forms = [form_of(tensor, device) for tensor in packet.tensors]
        by_lane = packet.by_lane and self.has_lane_on(device) and any(form.is_on_device for form in forms)
        in_lane: list[tuple[torch.Tensor, Form]] = []
        in_socket: list[tuple[torch.Tensor, Form]] = []
        for tensor, form in zip(packet.tensors, forms, strict=True):
            (in_lane if by_lane and form.is_on_device else in_socket).append((tensor, form))
        if not by_lane and packet.is_valid is not None and not packet.is_valid:
            raise ConnectionError("the values have come through a lane that has closed")
        frame = encode(Frame(packet.body, list(map(len, packet.blobs)), forms, by_lane, packet.is_valid is not None)).encode()
        length = 4 + len(frame) + sum(map(len, packet.blobs)) + sum(tensor.nbytes for tensor, _ in in_socket)
        yield b"".join([_LENGTHS.pack(length, len(frame)), frame, *packet.blobs])
        for tensor, form in in_socket:
            staged = _dense(tensor, form).cpu()
            yield memory_of(staged)
        if self._lane is not None and in_lane:
            self._lane.send(torch.cat([_bytes_of(tensor, form) for tensor, form in in_lane]), packet.is_valid)
        self.bytes_sent += sum(tensor.nbytes for tensor in packet.tensors)

    def _queue(self, batch: _Batch) -> None:
        with self._changed:
            if not self._is_closed:
                self._outbox.append(batch)
                self._changed.notify()

    def _write_soon(self, data: bytes) -> None:
        with self._changed:
            written = 0
            try:
                # The thread waits for room in the socket, and notices if that is closed.
                with contextlib.suppress(OSError):
                    written = 0 if self._outbox else self._socket.send(data, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
                if written < len(data):
                    self._queue(_Batch([data[written:]], CPU))
            except BaseException:
                # An interrupt may have cut a packet short.
                self.close()
                raise

    def _send_all(self) -> None:
        # The closed connection tells both ends of any failure.
        with contextlib.suppress(Exception), contextlib.closing(self):
            while self._await_batch():
                self._send_batch(self._outbox[0])
                self._outbox.popleft()
        self._outbox.clear()

    def _await_batch(self) -> bool:
        with self._changed:
            if not self._changed.wait_for(lambda: self._outbox or self._is_closed, self._heartbeat_seconds):
                self._outbox.append(_Batch([_HEARTBEAT], CPU))
            return not self._is_closed

    def _send_batch(self, batch: _Batch) -> None:
        with self.stream.on(batch.device), unobserved():
            wait_for_mark(batch.ready, batch.device)
            for packet in batch.packets:
                if not isinstance(packet, bytes):
                    wait_for_mark(None, batch.device, [*packet.tensors, *([] if packet.is_valid is None else [packet.is_valid])])
                for chunk in [packet] if isinstance(packet, bytes) else self._chunks_of(packet, batch.device):
                    self._socket.sendall(chunk, socket.MSG_NOSIGNAL)
