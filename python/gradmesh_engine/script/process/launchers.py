"""Finds a command that pip has installed, and names the program that a launcher would train in a child process."""

import json
import os
import shlex
import shutil
import sys
import sysconfig
import tempfile
from pathlib import Path

from ...errors import UsageError
from ...node.settings import Settings
from ...wording import command_of, given_arguments

# startup/sitecustomize.py reads it.
_VARIABLE = "GRADMESH_LAUNCHER"


def find_command(name: str) -> str:
    """Returns the command's file. That of the trainer's own environment comes first."""
    folders = [sysconfig.get_path("scripts"), os.path.dirname(sys.executable), *os.get_exec_path()]
    path = shutil.which(name, path=os.pathsep.join(folders))
    if path is None:
        raise UsageError(f"there is no command named '{name}' beside {sys.executable} or on the node's PATH; install it on each node")
    return path


def run_command(settings: Settings) -> str:
    """Returns the command that starts the job's program under `mesh run`."""
    return command_of(settings.file, settings.source, settings.script_args, "run")


class ChildTrainings:
    """Until `close`, a Python process that the script starts ends at its first optimizer step, and reports what it runs."""

    def __init__(self, project: str) -> None:
        self._project = Path(project)
        self._report = Path(tempfile.mkdtemp(prefix="children-"), "report.json")
        os.environ[_VARIABLE] = json.dumps([os.getpid(), str(self._report)])

    def close(self) -> UsageError | None:
        """Returns the error for a child that has been stopped."""
        child = json.loads(self._report.read_text()) if self._report.exists() else None
        os.environ.pop(_VARIABLE, None)
        shutil.rmtree(self._report.parent, ignore_errors=True)
        if child is None:
            return None
        cause = "the script trains in a child process, which each trainer would run alone"
        if child["file"] is None:
            return UsageError(f"{cause}; train in the script's own process, or use mesh run")
        words = ["mesh", "train", *self._name_of(child["module"], Path(child["file"]))]
        if child["ranks"] != "1":
            words += ["--ranks", child["ranks"]]
        words += given_arguments(child["arguments"])
        return UsageError(f"{cause}; start that program directly: {shlex.join(words)}")

    def _name_of(self, module: str | None, file: Path) -> list[str]:
        if module is not None:
            return ["-m", module.removesuffix(".__main__")]
        if file.is_relative_to(self._project) or file.is_relative_to(os.getcwd()):
            return [os.path.relpath(file)]
        folders = [folder for folder in sys.path if file.is_relative_to(folder)]
        if not folders or file.suffix != ".py":
            return [str(file)]
        return ["-m", ".".join(file.relative_to(max(folders, key=len)).with_suffix("").parts)]
