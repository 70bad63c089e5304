"""Shares one audit hook, because Python cannot remove a hook and calls each of them for every `id()`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

Listener = Callable[[str, "tuple[Any, ...]"], None]

_listeners: dict[str, Listener] = {}
_has_hook = False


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
