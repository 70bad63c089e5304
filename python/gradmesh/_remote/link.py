"""This process's connection to its node. actors/python/session.ts is the other side."""

import itertools
import os
import sys
import threading
from collections.abc import Callable, Sequence
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple, Self

from .._errors import error_from
from . import nodes
from .frames import PROTOCOL, Channel, Frame, Header, Parts

_LOST = {"name": "UnreachableError", "message": "this machine's node has stopped; start it again with mesh join, and repeat the call"}
# A caller waits this long to read its own answer. After that, waking a second thread no longer matters.
_OWN_READ_MS = 2


class Code(NamedTuple):
    """A function or a class as it travels. The node keeps the latest one of each `slot`, so an unchanged one is sent only once."""

    slot: str
    id: str
    title: str
    fingerprint: str
    pickle: Callable[[], bytes]


class Link:
    """A thread reads the node's frames, and hands each to the request that has its id. In a worker, the others are its orders.

    Waking a second thread is a good part of the time of a small call, so there are two shortcuts. The thread starts with the first request,
    and until then a worker reads its orders itself. In a program, the thread pauses while calls come one at a time, and each caller reads
    its own answer. It resumes as soon as anything else may arrive.
    """

    def __init__(self, channel: Channel, *, is_private: bool = False, is_worker: bool = False) -> None:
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
        self._is_worker = is_worker
        self._last_asked: int | None = None
        self._pausing = threading.Lock()
        self._pause: SimpleQueue[None] | None = None
        """While the thread pauses, it waits for an item of this. Each pause has a new queue."""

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
        with self._pausing:
            pause, self._pause = self._pause, None
            if pause is not None:
                pause.put(None)

    def is_connected(self) -> bool:
        if self._pause is not None and self.channel.has_ended():
            self.start_reading()
            return False
        return self.is_open

    def expect(self, request_id: int) -> None:
        """Makes sure that the next frame of a request reaches its inbox."""
        pause, inbox = self._pause, self.inboxes[request_id]
        # No lock is held during the wait, because a signal handler may make a call too.
        if pause is not None and len(self.inboxes) == 1 and inbox.empty() and self.channel.wait_for_input(_OWN_READ_MS):
            with self._pausing:
                if self._pause is pause and (frame := self.channel.receive_if_alone(request_id)):
                    return inbox.put(frame)
        if inbox.empty():
            self.start_reading()

    def send(self, header: Header, values: Sequence[Parts] = (), code: Code | None = None) -> None:
        if code is None:
            return self.channel.send(header, values)
        with self._sending:
            # After an interrupt, it is unknown which code the node has.
            is_new = self._sent_codes.pop(code.slot, None) != code.id
            if is_new:
                header = {**header, "newCode": {"id": code.id, "title": code.title, "fingerprint": code.fingerprint}}
                values = [[code.pickle()], *values]
            self.channel.send({**header, "slot": code.slot}, values)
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
            self._last_asked = request.id
            request.send(header, values, code)
            answer = request.wait()
            request.is_answered = True
            return answer

    def _read_all(self) -> None:
        with self._reading:
            while self.is_open:
                if (pause := self._read_frame()) is not None:
                    pause.get()

    def _read_frame(self) -> SimpleQueue[None] | None:
        """Returns the pause that the thread must make, if the frame has ended a call that was alone."""
        try:
            frame = self.channel.receive()
            if (request_id := frame[0].get("id")) is None:
                self.orders.put(frame)
            elif (inbox := self.inboxes.get(request_id)) is not None:
                ends_call = request_id == self._last_asked and "printed" not in frame[0]
                with self._pausing:
                    is_alone = ends_call and not self._is_worker and self.inboxes.keys() == {request_id}
                    inbox.put(frame)
                    self._pause = SimpleQueue() if is_alone else None
                    return self._pause
        except EOFError, OSError, MemoryError:
            self.is_open = False
            for inbox in (self.orders, *list(self.inboxes.values())):
                inbox.put(({"type": "lost", "error": _LOST}, []))
        return None


class Request:
    """One exchange with the node. Leaving it cancels what the node has not finished."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self.id = next(link.ids)
        self.inbox = link.inboxes[self.id] = SimpleQueue()
        self.is_answered = False
        self.before_print: Callable[[], None] = lambda: None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        del self._link.inboxes[self.id]
        if not self.is_answered:
            self._link.send({"type": "cancel", "id": self.id})

    def send(self, header: Header, values: Sequence[Parts] = (), code: Code | None = None) -> None:
        if not self._link.is_open:
            raise error_from(_LOST)
        self._link.send({**header, "id": self.id}, values, code)

    def wait(self) -> Frame:
        while (frame := self.poll(None)) is None:
            pass
        return frame

    def poll(self, timeout: float | None) -> Frame | None:
        """Returns the next answer, if one comes. The calling thread prints the output, so a notebook shows it in the right cell."""
        try:
            while "printed" in (frame := self._next(timeout))[0]:
                self.before_print()
                print_output(frame[0]["printed"])
        except Empty:
            return None
        if "error" in frame[0]:
            raise _error_of(frame[0]["error"])
        return frame

    def _next(self, timeout: float | None) -> Frame:
        self._link.expect(self.id)
        return self.inbox.get(timeout=timeout)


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
        if _current is None or not _current.is_connected():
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
