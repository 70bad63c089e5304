"""Does for a script what the interpreter does when it exits. A trainer's process outlives its script, and is killed in the end."""

import atexit
import contextlib
import gc
import io

_BUFFERED_FILES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


def run_exit_handlers() -> None:
    """Calls the functions of `atexit.register`, and flushes the files that are still open."""
    atexit._run_exitfuncs()
    # The garbage collector does not list frozen objects.
    gc.unfreeze()
    for candidate in gc.get_objects():
        if type(candidate) in _BUFFERED_FILES:
            # A file may be closed. The interpreter ignores other errors here too.
            with contextlib.suppress(ValueError, OSError):
                candidate.flush()
