"""The internals of CPython that the engine uses, and its patch of the standard library."""

import argparse
import atexit
import contextlib
import dis
import functools
import gc
import inspect
import io
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from types import FrameType, ModuleType
from typing import Any

from .patching import replaced
from .writers import open_hdf5_files

# The instructions with which `break` and `return` drop a loop's iterator. None of them can raise an exception.
_DROPPING = ("POP_TOP", "POP_ITER")
_BUFFERED_FILES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
_USUAL_THRESHOLDS = gc.get_threshold()
_START_THRESHOLDS = (*_USUAL_THRESHOLDS[:2], 20 * _USUAL_THRESHOLDS[2])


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


@functools.cache
def main_module(path: str) -> ModuleType:
    """Returns the script's `__main__`. A spare makes it before its imports, because libraries such as dill keep a reference to it."""
    main = sys.modules["__main__"] = ModuleType("__main__")
    if path.endswith(".py"):
        main.__file__ = path
    return main


def run_main_file(path: str) -> None:
    """Unlike `runpy.run_path`, it leaves the script as `__main__`, where its threads and exit handlers find the classes to pickle."""
    main = main_module(path)
    with io.open_code(path) as file:
        code = compile(file.read(), path, "exec", dont_inherit=True)
    runpy._run_code(code, vars(main), mod_name="__main__", script_name=path)  # type: ignore[attr-defined]


def run_main_module(path: str, name: str) -> None:
    main_module(path)
    runpy._run_module_as_main(name)  # type: ignore[attr-defined]


@contextlib.contextmanager
def watched_probes(locate: Callable[[Any], Any], cwd: Callable[[], str | None]) -> Iterator[None]:
    """Patches the functions that examine a path without an audit event, and `os.getcwd`.

    A spare has to know all paths on which its imports depend, to tell later whether a cold start would give the same result.

    Args:
        locate: Gets each path, and returns the one to examine.
        cwd: Returns the working directory, or None for the real one.
    """

    def reporting(probe: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(probe)
        def report_and_probe(path: Any, *args: Any, **kwargs: Any) -> Any:
            return probe(locate(path) if kwargs.get("dir_fd") is None else path, *args, **kwargs)

        for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks, os.supports_effective_ids):
            if probe in functions:
                functions.add(report_and_probe)
        return report_and_probe

    getcwd = os.getcwd
    probes = {name: reporting(getattr(os, name)) for name in ("stat", "lstat", "access", "readlink")}
    with replaced(os, getcwd=lambda: cwd() or getcwd(), getcwdb=lambda: os.fsencode(cwd() or getcwd()), **probes):
        yield


def move_temporary_folder(old: str, new: str) -> None:
    """Leaves a folder in place that the job or a library has chosen itself."""
    if os.environ.get("TMPDIR") == old:
        os.environ["TMPDIR"] = new
    if tempfile.tempdir == old:
        tempfile.tempdir = new


def postpone_full_collections() -> None:
    """The import of a large library would start several, each of which visits all objects and finds nearly no garbage."""
    gc.set_threshold(*_START_THRESHOLDS)


def resume_full_collections() -> None:
    """It keeps the thresholds that a script has set itself."""
    if gc.get_threshold()[2] == _START_THRESHOLDS[2]:
        gc.set_threshold(*gc.get_threshold()[:2], _USUAL_THRESHOLDS[2])


def join_threads() -> None:
    """Lets all executors finish their work, and waits for the threads that are no daemons."""
    threading._shutdown()  # type: ignore[attr-defined]


def run_exit_handlers() -> list[subprocess.Popen[bytes]]:
    """Calls the functions of `atexit.register` and flushes the files that are still open. Returns the programs that are still running."""
    atexit._run_exitfuncs()
    for file in open_hdf5_files():
        with contextlib.suppress(OSError, RuntimeError):
            file.close()
    # The garbage collector does not list frozen objects.
    gc.unfreeze()
    programs = []
    for candidate in gc.get_objects():
        if type(candidate) is subprocess.Popen and getattr(candidate, "pid", None) and candidate.poll() is None:
            programs.append(candidate)
        if type(candidate) in _BUFFERED_FILES:
            # A file may be closed. The interpreter ignores other errors here too.
            with contextlib.suppress(ValueError, OSError):
                candidate.flush()
    return programs


def silence_argument_errors() -> None:
    """Patches argparse, with which each trainer would print the usage and the message that the command prints anyway."""
    argparse.ArgumentParser.error = lambda self, message: sys.exit(message)  # type: ignore[method-assign]


def report_sigterm(report: Callable[[], None]) -> None:
    """Patches `signal.signal`, so that `report` runs before any handler that the script installs for SIGTERM.

    A handler that exits would look like the end of the training, whereas the job has only lost this trainer.
    """
    install = signal.signal

    def install_reporting(signalnum: int, handler: Any) -> Any:
        def report_and_handle(*args: Any) -> Any:
            report()
            return handler(*args)

        return install(signalnum, report_and_handle if signalnum == signal.SIGTERM and callable(handler) else handler)

    signal.signal = install_reporting
