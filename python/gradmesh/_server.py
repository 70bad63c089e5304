"""Runs `mesh ui` as a child process."""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import warnings
import weakref
from collections.abc import Mapping, Sequence

from ._command import command_of_npm_package, has_runtime
from ._errors import GradmeshError, GradmeshWarning, NotFoundError, error_from
from ._supervisor import parse_record, terminate

_ADVICE = "install gradmesh's wheel or its npm package, or set GRADMESH_COMMAND to the command that runs it"


class Server:
    """A server that ends with `close`, or else with this process, even if this process is killed."""

    def __init__(self, flags: Sequence[str], variables: Mapping[str, str] | None = None) -> None:
        command = [*find_command(), "ui", "--json", "--port=0", "--until-stdin-closes", *flags]
        env = {**os.environ, **(variables or {})}
        # A pipe that nobody reads would block the node once it is full.
        with tempfile.TemporaryFile("a+", errors="replace") as log:
            try:
                # Its own session keeps Ctrl-C and a notebook's interrupt from ending the node along with the current call.
                process = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, env=env, start_new_session=True
                )
            except OSError as error:
                raise NotFoundError(f"cannot run {command[0]}: {error.strerror}; {_ADVICE}") from None
            self.close = weakref.finalize(self, _end, process, os.getpid())
            try:
                assert process.stdout is not None
                ready = next((record for line in process.stdout if (record := parse_record(line)).get("type") == "http"), None)
                log.seek(0)
                lines = log.read().splitlines()
                for record in map(parse_record, lines):
                    if record.get("type") == "warning":
                        warnings.warn(record["message"], GradmeshWarning, stacklevel=3)
                    if record.get("type") == "error":
                        raise error_from(record)
                if ready is None:
                    raise GradmeshError(
                        f"{shlex.join(command)} ended before it was ready: {' '.join(lines)[-500:] or 'it printed nothing'}"
                    )
            except BaseException:
                self.close()
                raise
        self.url: str = ready["url"]
        self.token: str = ready["token"]
        self.remote: str | None = ready.get("remote")
        """The URL of the server's node, if that is on another machine."""


def _end(process: subprocess.Popen[bytes], owner: int) -> None:
    if os.getpid() != owner:
        return  # A forked process must leave its parent's server running.
    assert process.stdin is not None and process.stdout is not None
    process.stdin.close()
    # Closing the pipe is not enough while a forked process holds it open.
    terminate(process)
    process.stdout.close()


def find_command() -> list[str]:
    """Prefers the command that came with this package, because their versions match."""
    if named := os.environ.get("GRADMESH_COMMAND"):
        return shlex.split(named)
    if has_runtime():
        return [sys.executable, "-m", "gradmesh"]
    if command := command_of_npm_package():
        return command
    if found := shutil.which("mesh"):
        return [found]
    raise NotFoundError(f"the mesh command was not found; {_ADVICE}")
