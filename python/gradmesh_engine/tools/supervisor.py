"""Runs a job's Python code, and ends every process that the code has started. jobs/python/job-process.ts is the other side.

Usage: python -S supervisor.py TEMPORARY_FOLDER CGROUP ARGUMENT...

The supervisor is a subreaper (see prctl(2)), so a process whose parent exits becomes its child, even in another process group or session.
Each line of its standard input is the number of a signal for the code. The end of that input kills the code, so the code never outlives
the process that started it. The supervisor exits in the same way as the code.

With the variable GRADMESH_SPARE, the code is a spare, and a worker can take it over as jobs/python/supervisor.ts describes.
"""

import sys

# The job's own modules must not hide those of the standard library, whose entries begin with its zip file.
_STANDARD_ZIP = f"python{sys.version_info.major}{sys.version_info.minor}"
del sys.path[: next((i for i, entry in enumerate(sys.path) if _STANDARD_ZIP in entry and entry.endswith(".zip")), 1)]

import contextlib  # noqa: E402
import ctypes  # noqa: E402
import fcntl  # noqa: E402
import os  # noqa: E402
import resource  # noqa: E402
import shutil  # noqa: E402
import signal  # noqa: E402
import stat  # noqa: E402
import threading  # noqa: E402

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
# Slurm and systemd signal every process of a node. The supervisor must stay until the code has ended.
_BLOCKED_SIGNALS = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2}
_CANNOT_START = 127
_WORKER_TIMEOUT_SECONDS = 30


class TemporaryFolder:
    """The folder that a job's processes on one node share. Each supervisor holds a shared lock, and the last one deletes the folder."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._lock_path = os.path.join(path, ".lock")
        while not self._acquire():
            pass

    def release(self) -> None:
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            # Another rank still uses the folder.
            return
        # The rename is atomic, so a rank that starts now gets a new folder.
        removed = f"{self._path}.{os.getpid()}"
        with contextlib.suppress(FileNotFoundError):
            os.rename(self._path, removed)
        shutil.rmtree(removed, ignore_errors=True)

    def _acquire(self) -> bool:
        """Returns False if the last user has deleted the folder meanwhile."""
        with contextlib.suppress(FileExistsError):
            os.mkdir(self._path, 0o700)
        try:
            status = os.lstat(self._path)
            if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid():
                raise PermissionError(f"{self._path} is not a folder of this user")
            self._lock = os.open(self._lock_path, os.O_RDWR | os.O_CREAT, 0o600)
            # On a file system without locks, the node deletes the folder when the job ends.
            with contextlib.suppress(OSError):
                fcntl.flock(self._lock, fcntl.LOCK_SH)
            return os.path.samestat(os.fstat(self._lock), os.stat(self._lock_path))
        except FileNotFoundError:
            return False


def prctl(option: int, value: int) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))) != 0:
        raise OSError(ctypes.get_errno(), f"prctl({option}) failed")


def write(path: str, text: str) -> None:
    with open(path, "w") as file:
        file.write(text)


def become_code(cgroup: str, arguments: list[str]) -> None:
    """Replaces the forked process with the job's code."""
    os.setsid()
    prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if cgroup:
        write(os.path.join(cgroup, "cgroup.procs"), str(os.getpid()))
    # When the machine runs out of memory, the kernel then kills the largest job instead of the node. Some sandboxes have no such file.
    with contextlib.suppress(OSError):
        write("/proc/self/oom_score_adj", "1000")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _BLOCKED_SIGNALS)
    # `--python` may name a wrapper that adds options of the interpreter. They come before -S.
    options = sys.orig_argv[1 : -len(sys.argv) - 1]
    os.execv(sys.executable, [sys.executable, *options, *arguments])


class Code:
    """The code's first process."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._has_ended = False
        self.orphaned = threading.Event()

    def forward_signals(self, descriptor: int) -> None:
        with contextlib.suppress(ConnectionError), open(descriptor, "rb", buffering=0, closefd=False) as requests:
            for line in requests:
                self._kill(int(line))
        self.orphaned.set()
        self._kill(signal.SIGKILL)

    def wait(self) -> int:
        ended, status = os.wait()
        while ended != self._pid:
            ended, status = os.wait()
        self._has_ended = True
        return status

    def _kill(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            if not self._has_ended:
                os.kill(self._pid, number)


class SpareFolder:
    """A spare's temporary folder, which has its sockets. It becomes a link to the folder of the job that takes the spare."""

    def __init__(self, own: str) -> None:
        # A cold start does not pay for this import.
        import socket

        self._own, self._path = own, os.path.dirname(own)
        self._job: TemporaryFolder | None = None
        self._lock = threading.Lock()
        self.worker: socket.socket | None = None
        # The code inherits the first one as its descriptor 3.
        self._for_code, self._listener = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
        for listener, name in ((self._for_code, "code"), (self._listener, "supervisor")):
            listener.bind(os.path.join(own, name))
            listener.listen()
        self._for_code.set_inheritable(True)

    def serve(self, code: Code) -> None:
        self._for_code.close()
        print("listening", flush=True)
        self.worker = self._listener.accept()[0]
        try:
            with open(self.worker.fileno(), "rb", buffering=0, closefd=False) as requests:
                target = os.fsdecode(requests.readline()[:-1])
            with self._lock:
                if target:
                    self._join(target)
                    self.worker.sendall(b"joined\n")
        except OSError:
            # The worker then starts cold.
            self.worker.shutdown(2)
        code.forward_signals(self.worker.fileno())

    def release(self) -> None:
        # The lock is kept, so that no job's folder is joined any more.
        self._lock.acquire()
        if self._job is not None:
            self._job.release()
        if os.path.islink(self._path):
            os.unlink(self._path)
        shutil.rmtree(self._path, ignore_errors=True)

    def _join(self, target: str) -> None:
        """Libraries have kept paths in this folder, and must find there what the job's processes have."""
        self._job = TemporaryFolder(target)
        for name in set(os.listdir(self._path)) - {os.path.basename(self._own), *os.listdir(target)}:
            os.rename(os.path.join(self._path, name), os.path.join(target, name))
        shutil.rmtree(self._path)
        os.symlink(target, self._path)


def list_children() -> list[int]:
    children = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        # The process may have ended since it was listed.
        with contextlib.suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:
            parent = file.read().rpartition(b")")[2].split()[1]
            if int(parent) == os.getpid():
                children.append(int(name))
    return children


def kill_descendants() -> None:
    """Kills this process's children, whose children then become its own, until none is left that it may kill."""
    while True:
        killed = []
        for pid in list_children():
            with contextlib.suppress(PermissionError):
                os.kill(pid, signal.SIGKILL)
                killed.append(pid)
        if not killed:
            return
        for pid in killed:
            os.waitpid(pid, 0)


def exit_like(status: int) -> None:
    code = os.waitstatus_to_exitcode(status)
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {-code})
        signal.raise_signal(-code)
    os._exit(code)


def main(temporary_path: str, cgroup: str, *arguments: str) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, _BLOCKED_SIGNALS)
    try:
        os.makedirs(os.path.dirname(temporary_path), exist_ok=True)
        spare = SpareFolder(os.environ["GRADMESH_SPARE"]) if "GRADMESH_SPARE" in os.environ else None
        temporary = spare or TemporaryFolder(temporary_path)
        prctl(_PR_SET_CHILD_SUBREAPER, 1)
        pid = os.fork()
        if pid == 0:
            become_code(cgroup, list(arguments))
    except OSError as error:
        print(f"the job's Python cannot be started: {error}", file=sys.stderr, flush=True)
        os._exit(_CANNOT_START)

    code = Code(pid)
    threading.Thread(target=code.forward_signals, args=(0,), daemon=True).start()
    if spare is not None:
        threading.Thread(target=spare.serve, args=(code,), daemon=True).start()
    status = code.wait()
    kill_descendants()
    temporary.release()
    if spare is not None and spare.worker is not None:
        # The worker is not this process's parent. It disconnects once it has read whether the code ran out of memory.
        with contextlib.suppress(OSError):
            spare.worker.sendall(f"{os.waitstatus_to_exitcode(status)}\n".encode())
            code.orphaned.wait(_WORKER_TIMEOUT_SECONDS)
    # Otherwise the parent removes the cgroup, after it has read whether the code ran out of memory.
    if cgroup and code.orphaned.is_set():
        with contextlib.suppress(OSError):
            os.rmdir(cgroup)
    exit_like(status)


if __name__ == "__main__":
    main(*sys.argv[1:])
