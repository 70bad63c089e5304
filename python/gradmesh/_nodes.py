"""Keeps a node running on each executor of a Spark application, and one without devices on its driver.

The ready application uses this module on machines that have nothing but Spark, so it must not import NumPy or pandas.
"""

import inspect
import ipaddress
import os
import shutil
import socket
import sys
import tempfile
import threading
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress

from pyspark import SparkContext

from gradmesh_engine.compat.spark import hadoop_package, java_context

from . import _supervisor
from ._errors import GradmeshError, GradmeshWarning, InvalidParametersError, UnreachableError
from ._http import Http, Record
from ._lifelines import Lifelines
from ._server import find_command

_POLL_INTERVAL_S = 0.1
_LATE_EXECUTOR_S = 3
"""How long the first executors wait for the others, so that one Spark job starts the nodes of all at the same time."""
_WATCH_INTERVAL_S = 1
_MAX_RETRY_INTERVAL_S = 60
_INVITE_TTL_MS = 24 * 3_600_000
_RESERVED_FLAGS = ("--invite", "--key", "--new-mesh", "--state-dir", "--json")
_FINAL_STATES = ("done", "failed", "stopped", "skipped")
_LOCAL_EXECUTOR = "local"
"""The name of the only executor of the master `local`, which runs inside the driver."""


def is_local(context: SparkContext) -> bool:
    """Whether all executors are on this machine."""
    return context.master.partition("[")[0] in ("local", "local-cluster")


def flag_values(flags: Sequence[str], name: str) -> list[str]:
    """Returns a value for each time that a flag is given, as `--name=value` or `--name value`."""
    pairs = zip(flags, [*flags[1:], ""], strict=False)
    return [following if flag == name else flag.partition("=")[2] for flag, following in pairs if flag.partition("=")[0] == name]


class Nodes:
    """Starts the driver's node. `flags` are those of `mesh join` for the executors' nodes, which `start` adds."""

    def __init__(self, context: SparkContext, flags: Sequence[str]) -> None:
        if reserved := [name for name in _RESERVED_FLAGS if flag_values(flags, name)]:
            raise InvalidParametersError(f"{reserved[0]} cannot be set, because each Spark application gets a new private mesh")
        self._context = context
        self._configuration = configuration = context.getConf()
        self._has_own_executors = context.master.partition("[")[0] != "local"
        host = "127.0.0.1" if is_local(context) else configuration.get("spark.driver.host").strip("[]")
        bound = host if is_local(context) else configuration.get("spark.driver.bindAddress", host)
        # If the driver listens on loopback only, all executors are on its machine.
        loopback = ["--listen=/ip4/127.0.0.1/tcp/0"] if _is_loopback(bound) else []
        # The mesh is private, so all of its jobs are this user's.
        self._flags = ["--no-mdns", "--allow-data", *([] if flag_values(flags, "--listen") else loopback), *flags]
        self._source = inspect.getsource(_supervisor)
        self._closed = threading.Event()
        self._launching = threading.Lock()
        self._watcher = threading.Thread(target=self._watch, daemon=True)
        self.command = find_command()
        # Without Kerberos, YARN runs containers as its own user, and HDFS must see the one who has submitted the application.
        self._user = {"HADOOP_USER_NAME": os.environ.get("HADOOP_USER_NAME") or context.sparkUser()} if context.master == "yarn" else {}
        with ExitStack() as cleanup:
            self.env = self._user | _driver_tokens(context, cleanup)
            """The variables that the driver's node and its commands need besides those of `_supervisor.environment`."""
            self._lifelines = Lifelines(bound)
            cleanup.callback(self._lifelines.close)
            self._settings: Record = {"command": self.command, "lifeline": [host, self._lifelines.port], "token": self._lifelines.token}
            own = ["--no-mdns", *loopback, "--new-mesh", "--cpus=0", "--gpus=0", "--http=0", "--log-level=warn", *_driver_flags(flags)]
            settings = self._settings | {"name": _supervisor.DRIVER, "flags": own, "ready": "http", "env": self.env}
            # Its own session keeps Ctrl-C and a notebook's interrupt from ending the node along with the current call.
            records = _supervisor.launch(self._source, settings, new_session=True)
            if "error" in records:
                raise _start_error("the driver's node", records)
            self._cleanup = cleanup.pop_all()
        self.http = Http(records["http"]["url"], records["http"]["token"])
        self.state_folder: str = records["joined"]["stateDir"]

    def __len__(self) -> int:
        """The number of executors that have a node."""
        return len(self._lifelines.peers().keys() - {_supervisor.DRIVER})

    def close(self) -> None:
        """Stops all nodes."""
        self._closed.set()
        self._cleanup.close()

    def is_spark_running(self) -> bool:
        try:
            return not java_context(self._context).sc().isStopped()
        except Exception:  # PySpark has dropped its context, or the JVM has ended.
            return False

    def start(self, executors: int | None, timeout_s: float) -> None:
        """Waits until all executors, and at least `executors`, have a node. From then on, new executors get one by themselves."""
        deadline = time.monotonic() + timeout_s
        self.http.json("GET", "server")  # This fails if the nodes are closed.
        # Local mode ignores this setting.
        requested = executors or int("1" if is_local(self._context) else self._configuration.get("spark.executor.instances", "1"))
        while True:
            if len(self) == 0:
                self._wait_for_late_executors(requested, deadline)
            self._launch(needs_executor=True)
            wanted = max(requested, len(self._executors()))
            if len(self) >= wanted:
                break
            if time.monotonic() >= deadline:
                raise UnreachableError(
                    f"only {len(self)} of {wanted} executors have a node after {timeout_s:g} s; "
                    "check that Spark has that many and that they are idle, or ask for fewer executors or a longer timeout"
                )
            time.sleep(_POLL_INTERVAL_S)
        # A job that is submitted now must find all devices.
        deadline = max(deadline, time.monotonic() + 60)
        while not self._are_all_members():
            if time.monotonic() >= deadline:
                raise UnreachableError("the executors' nodes have started, but not all have reached the driver's; check the firewall")
            time.sleep(_POLL_INTERVAL_S)
        if self._has_own_executors and self._watcher.ident is None:
            self._watcher.start()

    def _wait_for_late_executors(self, requested: int, deadline: float) -> None:
        deadline = min(deadline, time.monotonic() + _LATE_EXECUTOR_S)
        while 0 < len(self._executors()) < requested and time.monotonic() < deadline:
            time.sleep(_POLL_INTERVAL_S)

    def _executors(self) -> set[str]:
        if not self._has_own_executors:
            return {_LOCAL_EXECUTOR}
        return set(java_context(self._context).sc().getExecutorIds().mkString(" ").split())

    def _are_all_members(self) -> bool:
        """Whether the driver's node sees every node that has a lifeline. A member's release arrives together with its devices."""
        members = self.http.json("GET", "status")["members"]
        return set(self._lifelines.peers().values()) <= {m["peer"] for m in members if m["state"] == "alive" and "release" in m}

    def _watch(self) -> None:
        interval_s, reported = _WATCH_INTERVAL_S, ""
        while not self._closed.wait(interval_s) and self.is_spark_running():
            try:
                self._recover_jobs()
                self._launch(needs_executor=len(self) == 0 and self._has_open_job())
                interval_s = _WATCH_INTERVAL_S
            except Exception as error:  # The running job goes on with the nodes that it has.
                interval_s = min(2 * interval_s, _MAX_RETRY_INTERVAL_S)
                message = str(error).partition("\n")[0]
                if message != reported and not self._closed.is_set() and self.is_spark_running():
                    warnings.warn(f"{message}; this will be tried again", GradmeshWarning, stacklevel=1)
                reported = message

    def _has_open_job(self) -> bool:
        return any(job["state"] not in _FINAL_STATES for job in self.http.json("GET", "jobs"))

    def _recover_jobs(self) -> None:
        """Continues the jobs that wait for the votes of lost nodes. A node without a lifeline stops, and never returns."""
        if not self._lifelines.have_lost_nodes_stopped():
            return
        for job in self.http.json("GET", "jobs"):
            if job["state"] == "paused" and self._are_all_members():
                with suppress(InvalidParametersError):  # The job has a quorum again, or has ended.
                    self.http.json("POST", f"jobs/{job['job']}/recover", {"force": True})

    def _launch(self, *, needs_executor: bool) -> None:
        """Runs a Spark job that starts a node on the executors that have none. It misses those that are busy."""
        with self._launching:
            executors = self._executors()
            missing = {name: gpus for name in executors - self._lifelines.peers().keys() if (gpus := self._gpus_of(name)) is not None}
            # With dynamic allocation, only a pending task makes Spark ask for a first executor.
            is_dynamic = self._configuration.get("spark.dynamicAllocation.enabled", "false").lower() == "true"
            if not missing and (executors or not (is_dynamic and needs_executor)):
                return
            # Spark deals tasks out to the executors in turn.
            tasks = max(len(executors), self._context.defaultParallelism)
            for host, result in self._context.parallelize([], tasks).mapPartitions(self._task(missing)).collect():
                raise _start_error(f"the node on {host}", result)

    def _gpus_of(self, executor: str) -> list[str] | None:
        """Returns the addresses of an executor's GPUs, or None until Spark has listed it. A task would know only its own share."""
        if not self._has_own_executors:
            return []
        store = java_context(self._context).sc().statusStore()
        try:
            gpus = store.executorSummary(executor).resources().get("gpu")
        except Exception as error:
            if "NoSuchElementException" in str(error):
                return None
            raise
        addresses = list(gpus.get().addresses()) if gpus.isDefined() else []
        # Without YARN's isolation of devices, a discovery script lists all GPUs of the machine.
        return addresses[: int(self._configuration.get("spark.executor.resource.gpu.amount", str(len(addresses))))]

    def _task(self, gpus_by_executor: dict[str, list[str]]) -> Callable[[object], Iterator[tuple[str, Record]]]:
        """Returns the function that starts an executor's node and yields its failure. It must refer to nothing else in this package."""
        default_cores = 1 if self._has_own_executors else self._context.defaultParallelism
        cores = int(self._configuration.get("spark.executor.cores", str(default_cores)))
        # An application may outlast any one invite.
        env = self._user | {"GRADMESH_INVITE": self.http.json("POST", "invite", {"ttl": _INVITE_TTL_MS})["invite"]}
        if folder := self._configuration.get("spark.executorEnv.HADOOP_CONF_DIR"):
            env["HADOOP_CONF_DIR"] = folder
        source, settings, flags = self._source, self._settings, self._flags
        has_devices, has_threads = flag_values(flags, "--cpus") or flag_values(flags, "--gpus"), flag_values(flags, "--threads")
        only_name = None if self._has_own_executors else _LOCAL_EXECUTOR

        def task(_: object) -> Iterator[tuple[str, Record]]:
            supervisor: Record = {}
            exec(source, supervisor)
            name = only_name or supervisor["executor_id"]()
            if (gpus := gpus_by_executor.get(name)) is None:
                return
            # YARN's virtual cores may outnumber the real ones.
            threads = [] if has_threads else [f"--threads={min(cores, supervisor['usable_cores']())}"]
            devices = [] if has_devices else [f"--gpus={len(gpus)}"] if gpus else ["--cpus=1", "--gpus=0", *threads]
            # Discovery scripts number the GPUs as nvidia-smi does.
            visible = {"CUDA_VISIBLE_DEVICES": ",".join(gpus), "CUDA_DEVICE_ORDER": "PCI_BUS_ID"} if gpus else {}
            own = {"name": name, "flags": [*flags, *devices], "ready": "joined", "env": env | visible}
            if "error" in (result := supervisor["launch"](source, settings | own)):
                yield socket.gethostname(), result

        return task


def _start_error(node: str, result: Record) -> GradmeshError:
    error_class = InvalidParametersError if result.get("code") == 2 else GradmeshError
    return error_class(f"{node} did not start: {result['error']}")


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(socket.gethostbyname(host)).is_loopback
    except OSError:  # The host has no IPv4 address.
        return False


def _driver_flags(flags: Sequence[str]) -> list[str]:
    """Returns the flags that the driver's node needs too, because it builds a job's model before it submits the job."""
    chosen = [name for name in ("--allow-plugins", "--allow-requirements") if name in flags]
    chosen += [f"--pass-env={name}" for name in flag_values(flags, "--pass-env")]
    chosen += [f"--engine-module={module}" for module in flag_values(flags, "--engine-module") if os.path.isfile(module)]
    for python in flag_values(flags, "--python")[-1:]:
        # In client mode, an environment from --archives is unpacked on the executors only.
        chosen.append(f"--python={python if shutil.which(python) else sys.executable}")
    return chosen


def _driver_tokens(context: SparkContext, cleanup: ExitStack) -> dict[str, str]:
    """In client mode the driver has no file of delegation tokens, so those that Spark has obtained with Kerberos are written to one."""
    if context.master != "yarn" or "HADOOP_TOKEN_FILE_LOCATION" in os.environ:
        return {}
    hadoop = hadoop_package(context)
    credentials = hadoop.security.UserGroupInformation.getCurrentUser().getCredentials()
    if credentials.numberOfTokens() == 0:
        return {}
    path = os.path.join(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="gradmesh-")), "tokens")
    credentials.writeTokenStorageFile(hadoop.fs.Path(f"file://{path}"), java_context(context).hadoopConfiguration())
    return {"HADOOP_TOKEN_FILE_LOCATION": path}
