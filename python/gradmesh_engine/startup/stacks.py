"""Lets the node read the stacks of this process and of those that it forks. jobs/stacks/read.ts is the other side."""

import contextlib
import faulthandler
import os
import signal


def _open_unlinked() -> int:
    """The node finds the file by its name among the descriptors of the process."""
    path = os.path.join(os.environ.get("TMPDIR", "/tmp"), f"gradmesh-stacks-{os.getpid()}")
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_EXCL, 0o600)
    os.unlink(path)
    return descriptor


def install() -> None:
    """Uses two signals that a process ignores by default."""
    descriptor = _open_unlinked()
    # This handler is safe while Python code runs, but it has to wait for native code to return.
    signal.signal(signal.SIGURG, lambda *_: faulthandler.dump_traceback(descriptor))
    signal.siginterrupt(signal.SIGURG, False)
    # This one answers even if native code holds the GIL.
    faulthandler.register(signal.SIGWINCH, descriptor)

    def use_own_file() -> None:
        with contextlib.suppress(OSError):
            # The script may have closed the descriptor, and used its number again.
            if "gradmesh-stacks-" in os.readlink(f"/proc/self/fd/{descriptor}"):
                own = _open_unlinked()
                os.dup2(own, descriptor, inheritable=False)
                os.close(own)

    os.register_at_fork(after_in_child=use_own_file)
