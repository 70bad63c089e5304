"""The entry point of the process. It prepares the process before it imports torch, which takes seconds."""

import importlib
import os
import signal
import sys


def end_with_parent() -> None:
    """Starts a watchdog that kills this process group when standard input closes, which it does however the parent ends.

    A thread could not do this while native code holds the interpreter's lock. The group includes the processes that the model starts.
    """
    if os.fork() == 0:
        os.closerange(1, 4)
        try:
            while os.read(0, 1):
                pass
        finally:
            os.killpg(0, signal.SIGKILL)
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.close(null)


def main() -> None:
    # Slurm and systemd signal every process of a node. This one must keep running until the node has saved the job and ends it.
    signal.signal(signal.SIGTERM, lambda *_: None)
    # A script that has restarted itself still has its watchdog. script/requests.py sets this variable.
    if "GRADMESH_RESTARTED_SCRIPT" not in os.environ:
        end_with_parent()
    # The processes that the model forks, such as those of a multiprocessing pool, are stopped with SIGTERM. The watchdog is not.
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    # The names of this package's modules must not hide those of the model's modules.
    folder = os.path.dirname(os.path.realpath(__file__))
    path = [entry for entry in sys.path if entry != folder]
    # A copy of these packages that pip has installed may be of another release.
    sys.path[:] = [os.path.dirname(folder), *path]
    try:
        from gradmesh_engine.channel import Channel
        from gradmesh_engine.script.main import run_script
        from gradmesh_engine.script.requests import requests_before_restart
        from gradmesh_engine.session import Session

        channel = Channel(3, 3)
        received = requests_before_restart() or [channel.receive_request()]
        is_script = "scriptArgs" in received[0]
        if is_script:
            importlib.import_module("gradmesh")
    finally:
        sys.path[:] = path
    if is_script:
        run_script(channel, received)
    channel.serve(Session(channel), received[0])


main()
