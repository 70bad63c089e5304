"""The connection to the node's process: requests and replies on file descriptors, and tensors in shared memory.

A frame consists of the lengths of its two parts as little-endian 32-bit integers, a JSON object, and raw bytes. The objects are the
messages of system/ipc/peer.ts. The descriptors are not the standard streams, so nothing that the model prints can get into a frame.
"""

import ctypes
import functools
import gc
import json
import math
import mmap
import os
import struct
import threading
from collections.abc import Mapping
from typing import Any, Protocol

import torch

from ..errors import AbortedError, UndonePass, UsageError, describe_error, is_device_full
from ..waits import script_clock
from .protocol import Message as Message
from .protocol import Place, Reply

_LENGTHS = struct.Struct("<II")


class Service(Protocol):
    source: str | None

    def handle(self, request: Message) -> tuple[Reply, bytes]: ...


class Channel:
    def __init__(self, reading: int, writing: int) -> None:
        for descriptor in {reading, writing}:
            os.set_blocking(descriptor, True)
            os.set_inheritable(descriptor, False)
        # The files stay open until the process ends.
        self._reader = open(reading, "rb", closefd=False)  # noqa: SIM115
        self._writer = open(writing, "wb", closefd=False)  # noqa: SIM115
        self._descriptors = {reading, writing}
        # Whether a sum has failed since the script has last got a state.
        self.has_lost_sum = False
        # The thread that waits for downloads sends notices while autograd's may ask for a sum.
        self._sending = threading.Lock()
        os.register_at_fork(after_in_child=self._close)

    def notify(self, method: str, argument: Any) -> None:
        self._send({"type": "notice", "method": method, "argument": argument})

    def allreduce(self, values: torch.Tensor, over_job: bool = False) -> torch.Tensor:
        """Sums a float64 vector over the trainers. The node must be waiting for a reply, during which it sends no other request."""
        self._send({"type": "call", "id": 0, "method": "allreduceJob" if over_job else "allreduce"}, bytes_of(values))
        reply, result = self._receive()
        if reply["type"] == "failed":
            raise UsageError(reply["error"]["message"])
        # The sums are NaN if a trainer has been lost.
        self.has_lost_sum |= math.isnan(memoryview(result).cast("d")[0])
        return torch.frombuffer(bytearray(result), dtype=torch.float64).to(values.device)

    def call(self, method: str, argument: Mapping[str, object], payload: bytes | bytearray = b"") -> bytes:
        """Calls `send` or `receive` of the replica's link. As for `allreduce`, the node must be waiting for a reply."""
        self._send({"type": "call", "id": 0, "method": method, "argument": argument}, payload)
        reply, result = self._receive()
        if reply["type"] == "failed":
            raise AbortedError
        return result

    def ask(self, method: str, argument: Mapping[str, object]) -> Any:
        """Calls one of the node's methods that answer with JSON. As for `allreduce`, the node must be waiting for a reply."""
        return json.loads(self.call(method, argument))

    def serve(self, service: Service, first: Message | None = None) -> None:
        """Answers requests one after another, until the process ends."""
        request = first or self.receive_request()
        while True:
            is_full = False
            try:
                self.reply(request, *service.handle(request))
            except BaseException as error:  # The model's code may also call sys.exit().
                self.fail(request, error, service.source)
                is_full = is_device_full(error)
            if is_full:
                # A smaller batch follows. Reference cycles may still hold this one's activations, and cuDNN cannot use PyTorch's cache.
                gc.collect()
                torch.cuda.empty_cache()
            request = self.receive_request()

    @classmethod
    def serve_in_thread(cls, service: Service) -> list[int]:
        """Serves another channel, for calls that the trainer waits for synchronously. Returns the descriptors of the trainer's ends."""
        requests, replies = os.pipe(), os.pipe()
        threading.Thread(target=cls(requests[0], replies[1]).serve, args=(service,), daemon=True).start()
        return [requests[1], replies[0]]

    def receive_request(self) -> Message:
        call, _ = self._receive()
        return {**call["argument"], "type": call["method"], "callId": call["id"]}

    def reply(self, request: Message, result: Reply, payload: bytes = b"") -> None:
        self._send({"type": "reply", "id": request["callId"], "value": result}, payload)

    def fail(self, request: Message, error: BaseException, source: str | None, undone: UndonePass | None = None) -> None:
        failure = describe_error(error, source)
        if undone is not None:
            failure["undone"] = undone
        self._send({"type": "failed", "id": request["callId"], "error": failure})

    def keep_across_exec(self) -> None:
        for descriptor in self._descriptors:
            os.set_inheritable(descriptor, True)

    def _send(self, message: Message, payload: bytes | bytearray = b"") -> None:
        text = json.dumps(message, allow_nan=False).encode()
        with self._sending:
            self._writer.write(_LENGTHS.pack(len(text), len(payload)) + text)
            self._writer.write(payload)
            self._writer.flush()

    def _receive(self) -> tuple[Message, bytes]:
        started = script_clock.now()
        head = self._reader.read(_LENGTHS.size)
        script_clock.set(started)
        if len(head) < _LENGTHS.size:
            os._exit(0)  # The node's process has ended.
        text, payload = _LENGTHS.unpack(head)
        return json.loads(self._reader.read(text)), self._reader.read(payload)

    def _close(self) -> None:
        """A forked process must not hold the descriptors, because the node notices that this process has died when they close."""
        while self._descriptors:
            os.close(self._descriptors.pop())


def shared_tensor(place: Place | None, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """Returns a flat tensor over a range of one of the node's arenas, without a copy. No place stands for an empty range."""
    if place is None or place["length"] == 0:
        return torch.empty(0, dtype=dtype)
    memory = _map_arena(place["id"], place["pid"], place["descriptor"], place["bytes"])
    return torch.frombuffer(memory, dtype=dtype, count=place["length"], offset=place["byteOffset"])


def forget_arenas() -> None:
    """Unmaps the arenas that no tensor uses any more."""
    _map_arena.cache_clear()


@functools.lru_cache(maxsize=8)
def _map_arena(_id: str, pid: int, descriptor: int, size: int) -> mmap.mmap:
    with open(f"/proc/{pid}/fd/{descriptor}", "r+b") as file:
        return mmap.mmap(file.fileno(), size)


def bytes_of(tensor: torch.Tensor) -> bytes:
    """Returns a tensor's elements in row-major order. PyTorch itself can do this quickly only through NumPy."""
    dense = tensor.detach().cpu().contiguous()
    return bytes(memory_of(dense)) if dense.numel() > 0 else b""


def memory_of(dense: torch.Tensor) -> memoryview:
    """Returns the bytes of a contiguous tensor on the host without a copy. The caller must keep the tensor alive."""
    return memoryview((ctypes.c_char * (dense.numel() * dense.element_size())).from_address(dense.data_ptr())).cast("B")
