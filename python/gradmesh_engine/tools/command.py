"""Becomes a shell script of the project or an installed command, as if the interpreter's environment had been activated.

Usage: python command.py PROGRAM ARGUMENT...
"""

import os
import shutil
import signal
import sys

_CANNOT_START = 127


def command_of(name: str) -> list[str]:
    """A file needs neither the permission to be executed nor a first line that names its interpreter."""
    if not os.path.isfile(name):
        return [name]
    path = os.path.abspath(name)
    with open(path, "rb") as file:
        first_line = os.fsdecode(file.readline(4096))
    if first_line.startswith("#!"):
        return [*first_line[2:].strip().split(maxsplit=1), path]
    if first_line.startswith("\x7fELF"):
        return [path]
    return [shutil.which("bash") or "sh", path]


def main(name: str, *arguments: str) -> None:
    os.environ["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
    # Python ignores these signals, and the program would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    command = command_of(name)
    try:
        os.execvp(command[0], [*command, *arguments])
    except OSError as error:
        print(f"{command[0]} cannot be started ({error.strerror}); install it in the environment of each node", file=sys.stderr)
        sys.exit(_CANNOT_START)


if __name__ == "__main__":
    main(*sys.argv[1:])
