"""Connects a program to this machine's node, or to a private one."""

import atexit
import os
import re
import socket
import sys

from .._errors import GradmeshError, InvalidParametersError, NotFoundError

_EMBEDDED = re.compile(r"embedded-[0-9a-f]{4}-\d+")


def connect() -> tuple[socket.socket, bool]:
    """Returns the connection, and whether the node ends with this program. Nodes are tried in the order of `mesh status`."""
    state = os.environ.get("XDG_STATE_HOME", "")
    base = os.path.join(state if os.path.isabs(state) else os.path.expanduser("~/.local/state"), "gradmesh")
    if named := os.environ.get("GRADMESH_NODE"):
        if connection := _connect(os.path.join(base, named)) or _connect(named):
            return connection, False
        raise NotFoundError(
            f"no node called {named!r} runs on this machine; set GRADMESH_NODE to its name or its state folder, or unset it"
        )
    for name in sorted(os.listdir(base) if os.path.isdir(base) else (), key=lambda name: (len(name), name)):
        if not _EMBEDDED.fullmatch(name) and (connection := _connect(os.path.join(base, name))):
            return connection, False
    if connection := _connect(_start_private_node()):
        return connection, True
    raise GradmeshError("the program's private node has ended at once; run mesh doctor")


def _connect(folder: str) -> socket.socket | None:
    connection = socket.socket(socket.AF_UNIX)
    try:
        with open(os.path.join(folder, "control.token")) as file:
            token = file.read()
        connection.connect(os.path.join(folder, "control.sock"))
    except FileNotFoundError, NotADirectoryError, ConnectionRefusedError:
        connection.close()
        return None
    headers = f"Host: node\r\nAuthorization: Bearer {token}\r\nConnection: Upgrade\r\nUpgrade: gradmesh-python"
    connection.sendall(f"GET /v1/python HTTP/1.1\r\n{headers}\r\n\r\n".encode())
    if connection.recv(4096).startswith(b"HTTP/1.1 101"):
        return connection
    connection.close()
    raise InvalidParametersError(f"the node in {folder} does not run Python functions; start it again with this release of gradmesh")


def _start_private_node() -> str:
    """Returns the folder of its socket. The node ends when its standard input closes, and so even if this process is killed."""
    import subprocess
    import tempfile

    from .._server import find_command
    from .._supervisor import parse_record, terminate

    flags = ["--json", f"--private-node={sys.executable}"]
    with tempfile.TemporaryFile("a+", errors="replace") as log:
        # Its own session keeps Ctrl-C and a notebook's interrupt from ending the node along with the current call.
        command = [*find_command(), "actors", *flags]
        node = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, start_new_session=True)
        owner = os.getpid()
        atexit.register(lambda: terminate(node) if os.getpid() == owner else None)
        assert node.stdout is not None
        for line in node.stdout:
            if folder := parse_record(line).get("folder"):
                return str(folder)
        log.seek(0)
        reasons = [parse_record(line).get("message", line) for line in log.read().splitlines()]
    raise GradmeshError(f"the program's private node did not start: {'; '.join(reasons)[-500:] or 'it printed nothing'}")
