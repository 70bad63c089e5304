"""Stops a part before it does something that cannot be undone, such as printing or writing a file. The whole call then does it once."""

import contextlib
import gc
import logging
import os
import random
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

import torch

from ...compat.patching import replaced
from ...compat.torch_calls import intercepting_logs_and_saves
from ...user_code import is_user_file
from ..copies.wire import memory_of
from ..doubts import Doubt

_EVENTS = {
    **dict.fromkeys(("os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.link", "os.symlink", "open"), "writes a file"),
    **dict.fromkeys(("subprocess.Popen", "os.system", "os.fork", "os.kill", "socket.connect"), "talks to another process"),
    **dict.fromkeys(("builtins.breakpoint", "pdb.Pdb", "builtins.input"), "waits for the terminal"),
}
# Python and compilers of kernels fill their caches at a first call.
_BOOKKEEPERS = ("importlib.", "triton.", "torch._inductor.", "torch._dynamo.convert_frame")
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGWINCH)

_guarded_thread: int | None = None
_has_hook = False


def _refuse(effect: str) -> NoReturn:
    raise Doubt(f"its forward or a hook {effect}", may_pass=True)


def _is_guarded() -> bool:
    if _guarded_thread != threading.get_ident():
        return False
    for frame, _ in traceback.walk_stack(sys._getframe(1)):
        name = str(frame.f_globals.get("__name__"))
        if name.startswith(_BOOKKEEPERS) or name == "warnings":
            return False
        if name.endswith(("spread.checks.part", "spread.checks.trial")):
            break
    return True


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if _guarded_thread is None or event not in _EVENTS:
        return
    if (event != "open" or (arguments[2] & (os.O_WRONLY | os.O_RDWR) and arguments[0] != os.devnull)) and _is_guarded():
        _refuse(_EVENTS[event])


class _GuardedStream:
    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def write(self, text: str) -> Any:
        return _refuse("prints") if _is_guarded() else self._stream.write(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextlib.contextmanager
def forbidding_effects(is_trainer: bool) -> Iterator[None]:
    """Raises `Doubt` inside the block. A trainer drops the log lines of libraries, which the script has printed at its own first call."""
    global _guarded_thread, _has_hook
    if not _has_hook:
        sys.addaudithook(_audit)
        _has_hook = True

    def may_log(record: logging.LogRecord) -> bool:
        if not _is_guarded():
            return True
        return False if is_trainer and not is_user_file(record.pathname) else _refuse("writes to a log")

    def before_save() -> None:
        if _is_guarded():
            _refuse("writes a file")

    streams = replaced(sys, stdout=_GuardedStream(sys.stdout), stderr=_GuardedStream(sys.stderr))
    with _postponing_other_code(), streams, intercepting_logs_and_saves(may_log, before_save):
        _guarded_thread = threading.get_ident()
        try:
            yield
        finally:
            _guarded_thread = None


@contextlib.contextmanager
def _postponing_other_code() -> Iterator[None]:
    """Runs the script's signal handlers and finalizers after the block. Their effects are not those of the part."""
    with contextlib.ExitStack() as later:
        if gc.isenabled():
            gc.disable()
            later.callback(gc.enable)
        received: list[Callable[[], Any]] = []
        later.callback(lambda: [handle() for handle in received])
        for number in _SIGNALS if threading.current_thread() is threading.main_thread() else ():
            handler = signal.getsignal(number)
            if callable(handler) and handler is not signal.default_int_handler:
                later.callback(signal.signal, number, handler)
                signal.signal(number, lambda *given, handler=handler: received.append(lambda: handler(*given)))
        yield


class Generators:
    """The states of all global random generators at one time."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._numpy = sys.modules.get("numpy.random")
        self._python = self._python_states()
        self.cpu = torch.get_rng_state()
        self.gpu = torch.cuda.get_rng_state(device) if device.type == "cuda" else None

    def key(self) -> bytes:
        return _key_of(self.cpu, self.gpu)

    def has_python_drawn(self) -> bool:
        return self._python_states() != self._python

    def restore(self) -> None:
        torch.set_rng_state(self.cpu)
        if self.gpu is not None:
            torch.cuda.set_rng_state(self.gpu, self._device)
        if self.has_python_drawn():
            random.setstate(self._python[0])
            if self._numpy is not None:
                name, words, *rest = self._python[1]
                self._numpy.set_state((name, sys.modules["numpy"].frombuffer(words, "uint32"), *rest))

    def _python_states(self) -> tuple[Any, Any]:
        if self._numpy is None:
            return random.getstate(), None
        name, words, *rest = self._numpy.get_state()
        return random.getstate(), (name, words.tobytes(), *rest)


def generator_key(device: torch.device) -> bytes:
    """Returns the present state of PyTorch's generators."""
    return _key_of(torch.get_rng_state(), torch.cuda.get_rng_state(device) if device.type == "cuda" else None)


def _key_of(*states: torch.Tensor | None) -> bytes:
    return b"".join([memory_of(state) for state in states if state is not None])


def seed_noise(seed: int, device: torch.device) -> None:
    """Seeds only the generators that a part on this device draws from."""
    torch.default_generator.manual_seed(seed)
    if device.type == "cuda":
        with torch.cuda.device(device):
            torch.cuda.manual_seed(seed)
