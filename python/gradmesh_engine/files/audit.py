"""Shares one audit hook, because Python cannot remove a hook and calls each of them for every `id()`."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

Listener = Callable[[str, "tuple[Any, ...]"], None]

_listeners: dict[str, Listener] = {}
_has_hook = False
_thread = threading.local()


def is_own_work() -> bool:
    """Whether gradmesh itself is using files in this thread, so that it must see the disk as it is and not be taken for the script."""
    return bool(getattr(_thread, "is_own_work", False))


@contextlib.contextmanager
def own_work() -> Iterator[None]:
    before, _thread.is_own_work = is_own_work(), True
    try:
        yield
    finally:
        _thread.is_own_work = before


def listen(events: frozenset[str], listener: Listener) -> None:
    """Passes these events to `listener`, which replaces the previous one."""
    global _has_hook
    _listeners.clear()
    _listeners.update(dict.fromkeys(events, listener))
    if not _has_hook:
        _has_hook = True
        sys.addaudithook(report)


def stop_listening() -> None:
    _listeners.clear()


def report(event: str, arguments: tuple[Any, ...]) -> None:
    """Passes on an event of Python's, or one that stands for what native code does."""
    if event in _listeners:
        _listeners[event](event, arguments)


def frame_of_event() -> FrameType | None:
    """Returns the frame that has caused the event which is being handled."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code is not report.__code__:
        frame = frame.f_back
    return frame and frame.f_back
