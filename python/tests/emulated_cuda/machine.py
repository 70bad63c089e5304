"""A machine whose new processes see emulated GPUs."""

import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .build import UnavailableError, build_library
from .counts import Counts, ProcessLog, read_logs

_FOLDER = Path(__file__).resolve().parent

# The module search path comes first, because the function's module is imported while the call is unpickled.
_CALLER = """
import pickle, sys
path = sys.argv[1]
sys.path[:0] = pickle.load(sys.stdin.buffer)
function, arguments = pickle.load(sys.stdin.buffer)
result = function(*arguments)
with open(path, "wb") as file:
    pickle.dump(result, file)
"""


class Machine:
    """Gives processes emulated GPUs, and counts what they do with them.

    The device must be installed before PyTorch is imported, so the process that creates a machine does not see its GPUs.

    Args:
        folder: The folder for the logs. It is created if necessary.
        gpus: The number of GPUs, up to 10.
        memory_mib: The memory of each GPU.

    Raises:
        UnavailableError: The device cannot be built here.
    """

    def __init__(self, folder: Path, gpus: int = 1, memory_mib: int = 81920) -> None:
        if not 0 <= gpus <= 10:
            raise ValueError(f"a machine has up to 10 emulated GPUs, not {gpus}")
        self._folder = folder.resolve()
        self._folder.mkdir(parents=True, exist_ok=True)
        self.env = {
            **os.environ,
            "PATH": _prepended(_FOLDER / "bin", "PATH"),
            "PYTHONPATH": _prepended(_FOLDER / "site", "PYTHONPATH"),
            "EMULATED_LIBRARY": str(build_library()),
            "EMULATED_LOG": str(self._folder),
            "EMULATED_GPUS": str(gpus),
            "EMULATED_MIB": str(memory_mib),
        }
        self.env.pop("CUDA_VISIBLE_DEVICES", None)

    def call[Result](self, function: Callable[..., Result], *arguments: Any, timeout_seconds: float = 300) -> Result:
        """Calls a top-level function in a new process on this machine. Its arguments and its result are pickled, so keep them on the CPU.

        Raises:
            subprocess.CalledProcessError: The function has failed. Its traceback is on the standard error stream.
        """
        request = pickle.dumps(sys.path) + pickle.dumps((function, arguments))
        with tempfile.NamedTemporaryFile() as file:
            subprocess.run([sys.executable, "-c", _CALLER, file.name], input=request, env=self.env, timeout=timeout_seconds, check=True)
            result: Result = pickle.load(file)
        return result

    def processes(self) -> list[ProcessLog]:
        """Returns the counts of each process that has logged anything so far."""
        return read_logs(self._folder)

    def total(self) -> Counts:
        """Returns the counts of all processes together."""
        return Counts([event for process in self.processes() for event in process.events])


def machine_or_skip(folder: Path, gpus: int = 1, memory_mib: int = 81920) -> Machine:
    """Returns a `Machine`, or skips the current test and says why there is none."""
    import pytest

    try:
        return Machine(folder, gpus, memory_mib)
    except UnavailableError as error:
        pytest.skip(str(error))


def _prepended(folder: Path, variable: str) -> str:
    return os.pathsep.join(filter(None, [str(folder), os.environ.get(variable)]))
