"""Runs one node for as long as its lifeline, a TCP connection to the Spark driver, stays open.

Spark has no way to run a service on an executor without occupying a task slot, so a short task leaves this supervisor behind. The source
of this file travels with the task and uses only the standard library, so that executors do not need the Python package.
"""

import glob
import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

EXIT_TIMEOUT_S = 30
DRIVER = "driver"
"""The name of the driver's supervisor. The others are named by their executor's id."""
PACK_MARKER = "gradmesh-pack.json"
"""The file that identifies an unpacked archive of `mesh pack`."""
_CONNECT_TIMEOUT_S = 30
_SHIPPED_HADOOP_CONF = "__spark_conf__/__hadoop_conf__"
"""Where Spark puts the submitter's Hadoop configuration in each YARN container."""


def launch(source: str, settings: dict[str, Any], *, new_session: bool = False) -> dict[str, Any]:
    """Starts a supervisor from the source of this file, and waits for its node.

    Returns the node's records by type, which is nothing if the executor already has a node, or else the key `error`, and with it
    the node's exit `code` if it has run.
    """
    # The settings hold secrets, so they go through a pipe and not through the command line.
    script = f"{source}\nSETTINGS = {settings!r}\nsupervise(SETTINGS)\n"
    output = subprocess.run([sys.executable, "-"], input=script.encode(), stdout=subprocess.PIPE, start_new_session=new_session).stdout
    result: dict[str, Any] = json.loads(output) if output else {"error": "its supervisor ended early; see the standard error of Spark"}
    return result


def executor_id() -> str:
    """Returns the id of the executor that runs this task. PySpark has no call for it, so it is read from the JVM's command line."""
    pid = os.getppid()
    while pid > 0:
        with open(f"/proc/{pid}/cmdline", errors="replace") as file:
            words = file.read().split("\0")
        if "--executor-id" in words:
            return words[words.index("--executor-id") + 1]
        with open(f"/proc/{pid}/stat", errors="replace") as file:
            pid = int(file.read().rpartition(")")[2].split()[1])
    raise RuntimeError("this task does not run under a Spark executor with --executor-id")


def usable_cores() -> int:
    return len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1


def container_folder() -> str | None:
    """Returns a YARN container's local folder, which is on the large disks, and which YARN deletes even if this process is killed."""
    return os.environ["LOCAL_DIRS"].split(",")[0] if "CONTAINER_ID" in os.environ and "LOCAL_DIRS" in os.environ else None


def environment(home: str) -> dict[str, str]:
    """Returns the variables for a `mesh` process. `home` replaces a home folder that cannot be written, as in a YARN container."""
    env = dict(os.environ)
    if not os.access(env.get("HOME", ""), os.W_OK):
        env["HOME"] = home
    if authority := env.get("NODE_EXTRA_CA_CERTS"):
        env["NODE_EXTRA_CA_CERTS"] = os.path.abspath(authority)
    # Spark creates the folder even if it has found nothing to put there.
    if glob.glob(f"{_SHIPPED_HADOOP_CONF}/*-site.xml"):
        env["HADOOP_CONF_DIR"] = os.path.abspath(_SHIPPED_HADOOP_CONF)
    elif "YARN_CONF_DIR" in env:
        env.setdefault("HADOOP_CONF_DIR", env["YARN_CONF_DIR"])
    return env


class _StopRequest:
    """An event that SIGHUP and SIGTERM also set.

    PySpark sends SIGHUP twice, and a handler that set a `threading.Event` would deadlock if the second signal interrupted it.
    """

    def __init__(self) -> None:
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._writer, False)
        signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        for number in (signal.SIGHUP, signal.SIGTERM):
            signal.signal(number, lambda *_: None)

    def set(self) -> None:
        os.write(self._writer, b"\0")

    def wait(self) -> None:
        os.read(self._reader, 1)


def supervise(settings: dict[str, Any]) -> None:
    # The caller waits only for the parent, and for the end of the output. The child stays in the process group of PySpark's daemon,
    # which gets SIGHUP when the executor ends.
    if os.fork() != 0:
        os._exit(0)
    stop = _StopRequest()
    host, port = settings["lifeline"]
    try:
        lifeline = socket.create_connection((host, port), _CONNECT_TIMEOUT_S)
        lifeline.sendall(f"{settings['token']} {settings['name']}\n".encode())
        if not lifeline.recv(1):
            return _answer({})
    except OSError as error:
        return _answer({"error": f"cannot reach the driver at {host}:{port} ({error}); check spark.driver.host and the firewall"})
    # The lifeline closes last, which tells the driver that nothing is left.
    with lifeline, _state_folder(settings["name"]) as folder:
        keep_alive(lifeline)
        threading.Thread(target=_watch, args=(lifeline, stop), daemon=True).start()
        _run_node(settings, folder, lifeline, stop)


@contextmanager
def _state_folder(name: str) -> Iterator[str]:
    with tempfile.TemporaryDirectory(prefix="gradmesh-") as folder:
        if container_folder() is None:
            yield folder
            return
        # The path of YARN's folder is too long for a socket.
        with tempfile.TemporaryDirectory(prefix="gradmesh-", dir=container_folder()) as real:
            link = f"{folder}/{name if name == DRIVER else f'executor-{name}'}"
            os.symlink(real, link)
            yield link


def _answer(result: dict[str, Any]) -> None:
    with suppress(BrokenPipeError):  # The task was cancelled. The lifeline still decides when the node stops.
        os.write(1, json.dumps(result).encode())
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)


def keep_alive(lifeline: socket.socket) -> None:
    """Lets a read wait for as long as the machine at the other end is reachable."""
    lifeline.settimeout(None)
    lifeline.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if sys.platform == "linux":
        # These detect the loss of that machine in two minutes instead of two hours.
        for option, value in {socket.TCP_KEEPIDLE: 60, socket.TCP_KEEPINTVL: 10, socket.TCP_KEEPCNT: 6}.items():
            lifeline.setsockopt(socket.IPPROTO_TCP, option, value)


def _watch(lifeline: socket.socket, stop: _StopRequest) -> None:
    with suppress(OSError):  # A broken connection means the same as a closed one.
        lifeline.recv(1)
    stop.set()


def _find_command(of_driver: list[str], name: str) -> list[str]:
    if name == DRIVER:
        return of_driver
    if named := os.environ.get("GRADMESH_COMMAND"):
        return shlex.split(named)
    # An executor unpacks the application's archives in its working folder.
    if markers := glob.glob(f"*/{PACK_MARKER}"):
        return [os.path.realpath(f"{os.path.dirname(markers[0])}/bin/mesh")]
    is_here = shutil.which(of_driver[0]) and all(os.path.exists(word) for word in of_driver if os.path.isabs(word))
    return of_driver if is_here else ["mesh"]


def _run_node(settings: dict[str, Any], folder: str, lifeline: socket.socket, stop: _StopRequest) -> None:
    command = [*_find_command(settings["command"], settings["name"]), "join", "--json", f"--state-dir={folder}", *settings["flags"]]
    pipe, env = subprocess.PIPE, environment(folder) | settings["env"]
    try:
        node = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, env=env, start_new_session=True)
    except OSError as error:
        advice = "pass the archive of mesh pack to spark-submit --archives, install gradmesh there, or set GRADMESH_COMMAND"
        return _answer({"error": f"cannot run {command[0]}: {error.strerror}; {advice}"})
    reader = threading.Thread(target=_follow, args=(node, settings["ready"], lifeline, stop))
    reader.start()
    stop.wait()
    terminate(node)
    reader.join()


def terminate(process: subprocess.Popen[bytes]) -> None:
    """Asks a process that leads its own session to end, and kills its group if that takes too long."""
    process.terminate()
    try:
        process.wait(EXIT_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _follow(node: subprocess.Popen[bytes], ready: str, lifeline: socket.socket, stop: _StopRequest) -> None:
    """Reads the node's output to its end. Standard output holds the invite and the HTTP token, so only standard error is logged."""
    assert node.stdout is not None
    last_error = ["it printed nothing"]

    def log() -> None:
        assert node.stderr is not None
        for line in node.stderr:
            last_error[0] = parse_record(line).get("message") or line.decode(errors="replace").strip() or last_error[0]
            with suppress(OSError):  # The executor, which reads this stream, may have ended.
                os.write(2, line)

    logger = threading.Thread(target=log)
    logger.start()
    records: dict[str, Any] = {}
    for record in map(parse_record, node.stdout):
        if ready not in records:
            records[record.get("type", "")] = record
            if ready in records:
                with suppress(OSError):  # The driver has ended, which stops this node.
                    lifeline.sendall(f"{records['joined']['peer']}\n".encode())
                _answer(records)
    logger.join()
    if ready not in records:
        _answer({"error": last_error[0], "code": node.wait()})
    stop.set()


def parse_record(line: str | bytes) -> dict[str, Any]:
    with suppress(ValueError):  # Native libraries and package managers print plain text.
        if isinstance(record := json.loads(line), dict):
            return record
    return {}
