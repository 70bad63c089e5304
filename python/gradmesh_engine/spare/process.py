"""Imports ahead of a job, and then becomes the job's process. jobs/python/supervisor.ts describes the handover."""

import contextlib
import json
import os
import shutil
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from ..compat.interpreter import main_module, move_temporary_folder
from ..waits import script_clock
from .project import AbsentProject
from .reads import Reads
from .releases import only_releases

# It names the folder of the spare's recipe and sockets.
VARIABLE = "GRADMESH_SPARE"
# The supervisor passes the listening socket as the descriptor that the job's channel will have.
_CHANNEL = 3
_STREAMS = (1, 2)
# A process that has opened one of these has started a GPU's driver.
_GPU_DRIVERS = ("/dev/nvidia-uvm", "/dev/kfd")


class Spare:
    """If an import cannot be done ahead, the process starts again without it and those that follow.

    Attributes:
        settings: The fields of the request `open` that a job shares with its spare.
        drawn_words: How far the imports have advanced Python's random number generator.
    """

    def __init__(self) -> None:
        self._folder = os.environ.pop(VARIABLE)
        with open(os.path.join(self._folder, "recipe.json"), "rb") as file:
            self._recipe: dict[str, Any] = json.load(file)
        self.settings: dict[str, Any] = self._recipe["settings"]
        self.drawn_words = 0
        self._project: AbsentProject | None = None
        self._root = os.path.join(os.path.dirname(self.settings["journal"]), "root")
        self._reads = Reads(self.settings["source"], self.settings["file"], self._root, os.path.dirname(self._folder), self._refuse)
        # The index of the statement that is running.
        self._index: int | None = None
        self._notices: list[tuple[str, Any]] = []
        os.set_inheritable(_CHANNEL, False)
        os.sched_setaffinity(0, self._recipe["cores"])
        self._node_errors = os.dup(2)
        for stream in _STREAMS:
            output = os.open(os.path.join(self._folder, f"output-{stream}"), os.O_RDWR | os.O_CREAT | os.O_TRUNC)
            os.dup2(output, stream)
            os.close(output)

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        with self._reads.watching():
            # A wrapper may choose the interpreter, or set variables, in any way.
            if not os.path.samefile(shutil.which(self._recipe["python"]) or "/", sys.executable):
                self._refuse("is started by a wrapper")
            if not all(os.path.isabs(entry) and not entry.startswith(self._root) for entry in os.environ["PYTHONPATH"].split(os.pathsep)):
                self._refuse("has the project on its PYTHONPATH")
            self._reads.note_interpreter()
            yield
            self._reads.note_interpreter()

    def notify(self, method: str, argument: Any) -> None:
        """Keeps a notice for the job."""
        self._notices.append((method, argument))

    def run_imports(self, generator_states: Callable[[], object]) -> AbsentProject | None:
        """Returns what stands for the project, unless the recipe has no imports."""
        # PyTorch has been imported by now, under the watch.
        from ..compat.torch import before_cuda_starts, holds_gpu
        from .draws import ImportDraws

        project, script = self.settings["source"], self.settings["file"]
        if self._recipe["imports"]:
            path = os.path.join(project, script)
            self._project = AbsentProject(project, self._root, path, self._folder)
            main_module(path)
        threads = set(threading.enumerate())
        draws = ImportDraws(generator_states)
        missed_by_engine = self._reads.missed_in_project()
        with before_cuda_starts(lambda: self._refuse("uses the GPU")), only_releases(self._refuse), draws.watching():
            for index, statement in enumerate(self._recipe["imports"]):
                self._index = index
                try:
                    exec(compile(statement, f"<imports of {script}>", "exec", dont_inherit=True), {"__name__": "__main__"})
                except BaseException as error:
                    self._refuse(f"raises {type(error).__name__}")
                files = _open_files()
                if any(driver in files for driver in _GPU_DRIVERS) and holds_gpu():
                    self._refuse("uses the GPU")
                if sum("/.spare/output-" in file for file in files) != len(_STREAMS):
                    self._refuse("redirects the output")
                if not threads.issuperset(threading.enumerate()):
                    self._refuse("starts a thread")
                words = draws.words()
                if words is None and self._recipe["settings"].get("drawsSeed"):
                    self._refuse("uses random numbers")
                self.drawn_words = words or 0
        self._index = None
        if self._project is not None:
            self._project.missed = [path for path in self._reads.missed_in_project() if path not in missed_by_engine]
        return self._project

    def wait_for_job(self, imports_of_job: Callable[[], list[str]]) -> list[tuple[str, Any]]:
        """Returns the kept notices once the process has the job's folders and descriptors. It exits if a cold start might differ."""
        os.close(self._node_errors)
        with open(os.path.join(self._folder, "ready"), "w"):
            pass
        with script_clock.counting(times=0):
            listener = socket.socket(fileno=_CHANNEL)
            # A library may have set a default timeout.
            listener.setblocking(True)
            output, errors, channel = (listener.accept()[0] for _ in range(3))
            listener.detach()
        for connection in (output, errors, channel):
            connection.setblocking(True)
        os.chdir(self.settings["source"])
        difference = self._difference(imports_of_job())
        answer = {"difference": difference, "imports": len(self._recipe["imports"]), "obstacle": self._recipe.get("obstacle")}
        channel.sendall(f"{json.dumps(answer)}\n".encode())
        if difference is not None:
            os._exit(0)
        # The trainer sends nothing else before it has the answer.
        temporary = json.loads(_read_line(channel))
        move_temporary_folder(os.path.dirname(self._folder), temporary)
        for stream, connection in zip(_STREAMS, (output, errors), strict=True):
            with connection:
                connection.sendall(os.pread(stream, os.fstat(stream).st_size, 0))
                os.dup2(connection.fileno(), stream)
        with channel:
            os.dup2(channel.fileno(), _CHANNEL)
        return self._notices

    def _difference(self, imports: list[str]) -> str | None:
        if imports[: len(self._recipe["imports"])] != self._recipe["imports"]:
            return "the script's leading imports have changed"
        changed = self._reads.changed()
        if changed is not None:
            return f"{changed.removeprefix(self.settings['source'] + os.sep)} has changed"
        return None if self._project is None else self._project.difference()

    def _refuse(self, effect: str) -> NoReturn:
        self._reads.stop()
        if self._index is None:
            # The node reads the standard error of the supervisor.
            os.write(self._node_errors, f"Python {effect}\n".encode(errors="replace"))
            os._exit(0)
        imports = self._recipe["imports"]
        with open(os.path.join(self._folder, "recipe.json"), "w") as file:
            json.dump(self._recipe | {"imports": imports[: self._index], "obstacle": f"'{imports[self._index]}' {effect}"}, file)
        os.dup2(self._node_errors, 2)
        _start_again(self._folder)


def _start_again(folder: str) -> NoReturn:
    temporary = os.path.dirname(folder)
    for name in os.listdir(temporary):
        path = os.path.join(temporary, name)
        if os.path.islink(path) or not os.path.isdir(path):
            os.unlink(path)
        elif path != folder:
            shutil.rmtree(path)
    os.set_inheritable(_CHANNEL, True)
    # The imports may have changed `os.environ`.
    with open("/proc/self/environ", "rb") as file:
        variables = [entry.partition(b"=") for entry in file.read().split(b"\0") if entry]
    os.execve(sys.executable, sys.orig_argv, {name: value for name, _, value in variables})


def _open_files() -> list[str]:
    files = []
    for descriptor in os.listdir("/proc/self/fd"):
        # The listing's own descriptor has been closed.
        with contextlib.suppress(OSError):
            files.append(os.readlink(f"/proc/self/fd/{descriptor}"))
    return files


def _read_line(connection: socket.socket) -> bytes:
    """Reads no further, because the job's first request may follow."""
    line = b""
    while not line.endswith(b"\n"):
        line += connection.recv(1) or os._exit(0)
    return line
