"""This process's connection to its node. actors/python/session.ts is the other side."""

import itertools
import os
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from typing import Any, Self

from .._errors import error_from
from . import nodes
from .frames import PROTOCOL, Channel, Frame, Header, Parts

_LOST = {"name": "UnreachableError", "message": "this machine's node has stopped; start it again with mesh join, and repeat the call"}


@dataclass(frozen=True)
class Code:
    """A function or a class as it travels. The node keeps the latest one of each `slot`, so an unchanged one is sent only once."""

    slot: str
    id: str
    title: str
    fingerprint: str
    pickle: Callable[[], bytes]


class Link:
    """A thread reads the node's frames, and hands each to the request that has its id. In a worker, the others are its orders.

    That thread starts with the first request. Until then, a worker reads its orders itself, which saves waking a second thread for each.
    """

    def __init__(self, channel: Channel, *, is_private: bool = False) -> None:
        self.channel = channel
        self.is_private = is_private
        """Whether the node ends with this program."""
        self.is_open = True
        self.orders: SimpleQueue[Frame] = SimpleQueue()
        self.inboxes: dict[int, SimpleQueue[Frame]] = {}
        self.ids = itertools.count()
        self._types: dict[tuple[str, str], tuple[Header, str]] = {}
        self._sent_codes: dict[str, str] = {}
        self._sending = threading.Lock()
        self._reading = threading.Lock()
        self._has_thread = False

    def next_order(self) -> Frame:
        while self.orders.empty() and self._reading.acquire(blocking=False):
            try:
                self._read_frame()
            finally:
                self._reading.release()
        return self.orders.get()

    def start_reading(self) -> None:
        if not self._has_thread:
            threading.Thread(target=self._read_all, name="gradmesh", daemon=True).start()
            self._has_thread = True

    def send(self, header: Header, values: Sequence[Parts] = (), code: Code | None = None) -> None:
        if code is None:
            return self.channel.send(header, values)
        with self._sending:
            # After an interrupt, it is unknown which code the node has.
            is_new = self._sent_codes.pop(code.slot, None) != code.id
            name = {"slot": code.slot, "id": code.id, "title": code.title, "fingerprint": code.fingerprint, "isNew": is_new}
            self.channel.send({**header, "code": name}, [[code.pickle()], *values] if is_new else values)
            self._sent_codes[code.slot] = code.id

    def define(self, definition: Header, identity: str, use: str) -> str:
        """Returns the name of the type that runs a definition."""
        known = self._types.get((identity, use))
        if known is None or known[0] != definition:
            header = {"type": "define", "protocol": PROTOCOL, "definition": definition, "identity": identity, "use": use}
            known = self._types[identity, use] = definition, self.ask(header)[0]["value"]
        return known[1]

    def ask(self, header: Header, values: Sequence[Parts] = (), code: Code | None = None) -> Frame:
        with Request(self) as request:
            request.send(header, values, code)
            answer = request.wait()
            request.is_answered = True
            return answer

    def _read_all(self) -> None:
        with self._reading:
            while self.is_open:
                self._read_frame()

    def _read_frame(self) -> None:
        try:
            frame = self.channel.receive()
            if (inbox := self.inboxes.get(frame[0]["id"]) if "id" in frame[0] else self.orders) is not None:
                inbox.put(frame)
        except EOFError, OSError, MemoryError:
            self.is_open = False
            for inbox in (self.orders, *list(self.inboxes.values())):
                inbox.put(({"type": "lost", "error": _LOST}, []))


class Request:
    """One exchange with the node. Leaving it cancels what the node has not finished."""

    def __init__(self, link: Link) -> None:
        link.start_reading()
        self._link = link
        self._id = next(link.ids)
        self.inbox = link.inboxes[self._id] = SimpleQueue()
        self.is_answered = False
        self.before_print: Callable[[], None] = lambda: None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        del self._link.inboxes[self._id]
        if not self.is_answered:
            self._link.send({"type": "cancel", "id": self._id})

    def send(self, header: Header, values: Sequence[Parts] = (), code: Code | None = None) -> None:
        if not self._link.is_open:
            raise error_from(_LOST)
        self._link.send({**header, "id": self._id}, values, code)

    def wait(self) -> Frame:
        while (frame := self.poll(None)) is None:
            pass
        return frame

    def poll(self, timeout: float | None) -> Frame | None:
        """Returns the next answer, if one comes. The calling thread prints the output, so a notebook shows it in the right cell."""
        try:
            while "printed" in (frame := self.inbox.get(timeout=timeout))[0]:
                self.before_print()
                print_output(frame[0]["printed"])
        except Empty:
            return None
        if "error" in frame[0]:
            raise _error_of(frame[0]["error"])
        return frame


def print_output(printed: list[tuple[str, str]]) -> None:
    for name, text in printed:
        print(text, end="", file=getattr(sys, name), flush=True)


def _error_of(error: Header) -> Exception:
    result: Any = error_from(error)
    # The failure of a task has the exception of its code.
    result.remote_cause = error.get("details", {}).get("cause")
    return result  # type: ignore[no-any-return]


_current: Link | None = None
_connecting = threading.Lock()


def current() -> Link:
    """Connects at the first call, and again after the node has stopped."""
    global _current
    with _connecting:
        if _current is None or not _current.is_open:
            connection, is_private = nodes.connect()
            _current = Link(Channel(connection), is_private=is_private)
            _current.start_reading()
        return _current


def use(link: Link) -> None:
    global _current
    _current = link


def _forget_parent() -> None:
    """A forked process must neither use its parent's connection, nor keep that open when the parent is killed."""
    global _current, _connecting
    if _current is not None:
        _current.is_open = False
        _current.channel.socket.close()
    _current, _connecting = None, threading.Lock()


os.register_at_fork(after_in_child=_forget_parent)
