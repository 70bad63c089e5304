"""The messages between Python and its node. actors/python/frames.ts describes them."""

import io
import json
import mmap
import select
import socket
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

PROTOCOL = 1

Header = dict[str, Any]
Parts = Sequence[Any]
"""A pickle, followed by the buffers that were left out of it. Each is a flat buffer of bytes."""
Frame = tuple[Header, list[Parts]]

# The kernel takes a message of this size whole or not at all.
_ATOMIC_BYTES = 32 * 1024
# A buffer of this size is mapped, which saves clearing it and lets it have huge pages.
_MAPPED_BYTES = 4 * 2**20
_encode = json.JSONEncoder(check_circular=False, separators=(",", ":")).encode
_decode = json.JSONDecoder().raw_decode


class Channel:
    """Any thread may send, and one receives. An interrupt never leaves half a frame."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self._writing = threading.Lock()
        self._reader = io.BufferedReader(io.FileIO(connection.fileno(), closefd=False), 2**16)
        self._input, self._hangup = select.poll(), select.poll()
        self._input.register(connection, select.POLLIN)
        self._hangup.register(connection, select.POLLHUP)

    def send(self, header: Header, values: Sequence[Parts] = ()) -> None:
        """A broken connection is not reported here, but to the thread that receives."""
        text = _encode({**header, "sizes": [[len(part) for part in parts] for parts in values]}).encode()
        chunks = [len(text).to_bytes(4), text, *[part for parts in values for part in parts]]
        size = sum(map(len, chunks))
        if size < _MAPPED_BYTES:
            chunks = [b"".join(chunks)]
        if size <= _ATOMIC_BYTES:
            try:
                with self._writing:
                    return self.socket.sendall(chunks[0])
            except OSError:
                return
        # Only the main thread gets interrupts. No thread can be started while the interpreter exits.
        written = threading.Event()
        self._writing.acquire()
        try:
            threading.Thread(target=self._write, args=(chunks, written), daemon=True).start()
        except RuntimeError:
            self._write(chunks, written)
        written.wait()

    def _write(self, chunks: Parts, written: threading.Event) -> None:
        with suppress(OSError):
            for chunk in chunks:
                self.socket.sendall(chunk)
        self._writing.release()
        written.set()

    def receive(self) -> Frame:
        """Raises EOFError or OSError once the connection has ended."""
        length = int.from_bytes(self._reader.read(4))
        if length == 0 or len(text := self._reader.read(length)) != length:
            raise EOFError
        header = _decode(text.decode())[0]
        return header, [[self._read(size) for size in sizes] for sizes in header["sizes"]]

    def wait_for_input(self, milliseconds: int) -> bool:
        return bool(self._input.poll(milliseconds))

    def has_ended(self) -> bool:
        return bool(self._hangup.poll(0))

    def receive_if_alone(self, request_id: int) -> Frame | None:
        """Takes the input that `wait_for_input` has found, if that is one whole frame of this request. An interrupt loses no other."""
        try:
            content = self._reader.peek()
        except OSError:
            return None
        end = 4 + int.from_bytes(content[:4])
        if len(content) < end:
            return None
        header = _decode(content[4:end].decode())[0]
        values: list[Parts] = [[bytearray(content[end : (end := end + size)]) for size in sizes] for sizes in header["sizes"]]
        if end != len(content) or header["id"] != request_id:
            return None
        self._reader.read(end)
        return header, values

    def _read(self, size: int) -> Any:
        buffer: Any = bytearray(size) if size < _MAPPED_BYTES else _mapped(size)
        if self._reader.readinto(buffer) != size:
            raise EOFError
        return buffer


def _mapped(size: int) -> mmap.mmap:
    buffer = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    with suppress(OSError, AttributeError):  # Not every kernel has huge pages.
        buffer.madvise(mmap.MADV_HUGEPAGE)
    return buffer
