"""The internals of CPython that the engine uses, and its patch of the standard library."""

import argparse
import atexit
import contextlib
import ctypes
import dis
import gc
import inspect
import io
import signal
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

# The instructions with which `break` and `return` drop a loop's iterator. None of them can raise an exception.
_DROPPING = ("POP_TOP", "POP_ITER")
_BUFFERED_FILES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


def is_left_on_purpose(generator: FrameType | None) -> bool:
    """Whether a generator is being closed by `break` or `return` in the loop over it, and not by an exception in that loop.

    Python gives the generator the same `GeneratorExit` in both cases, so this looks at the instruction that the loop is running.
    It returns false whenever it cannot tell.

    Args:
        generator: The frame of the generator that is being closed.
    """
    frame = generator and generator.f_back
    while frame is not None:
        if dis.opname[frame.f_code.co_code[frame.f_lasti]] in _DROPPING:
            return True
        # A wrapper such as tqdm is a generator that is being closed as well.
        if not frame.f_code.co_flags & inspect.CO_GENERATOR:
            return False
        frame = frame.f_back
    return False


def run_exit_handlers() -> None:
    """Calls the functions of `atexit.register`, and flushes the files that are still open. A trainer's process never exits by itself."""
    atexit._run_exitfuncs()
    # The garbage collector does not list frozen objects.
    gc.unfreeze()
    for candidate in gc.get_objects():
        if type(candidate) in _BUFFERED_FILES:
            # A file may be closed. The interpreter ignores other errors here too.
            with contextlib.suppress(ValueError, OSError):
                candidate.flush()


def assign_variables(frame: FrameType, values: dict[str, Any]) -> None:
    frame.f_locals.update(values)
    # Before Python 3.13, `f_locals` is only a copy.
    if sys.version_info < (3, 13):
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))


def silence_argument_errors() -> None:
    """Patches argparse, with which each trainer would print the usage and the message that the command prints anyway."""
    argparse.ArgumentParser.error = lambda self, message: sys.exit(message)  # type: ignore[method-assign]


def report_sigterm(report: Callable[[], None]) -> None:
    """Patches `signal.signal`, so that `report` runs before any handler that the script installs for SIGTERM."""
    install = signal.signal

    def install_reporting(signalnum: int, handler: Any) -> Any:
        def report_and_handle(*args: Any) -> Any:
            report()
            return handler(*args)

        return install(signalnum, report_and_handle if signalnum == signal.SIGTERM and callable(handler) else handler)

    signal.signal = install_reporting
