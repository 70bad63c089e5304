"""Trains on Spark DataFrames, with one node on each executor.

import gradmesh.spark

with gradmesh.spark.start(spark) as mesh:
    run = mesh.train("mlp?hidden=64", frame, epochs=5)
    features = mesh.features(run, frame, layers="fc1")
"""

import inspect
import os
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from typing import Any

from pyspark.sql import DataFrame, SparkSession

from . import _supervisor
from ._client import Client, Location, Model
from ._data import Data
from ._errors import GradmeshError, InvalidParametersError, UnreachableError
from ._http import Http, Record
from ._lifelines import Lifelines
from ._server import find_command
from ._staging import Staging, for_nodes

__all__ = ["Cluster", "start"]

_POLL_INTERVAL_S = 0.25
_RESERVED_FLAGS = ("invite", "key", "new_mesh", "state_dir", "json")


def start(
    spark: SparkSession,
    *,
    staging: "Location | None" = None,
    executors: int | None = None,
    timeout: float = 300,
    progress: bool | None = None,
    **flags: Any,
) -> "Cluster":
    """Starts a node on each executor, and one without devices on the driver. They end when the client is closed or this process ends.

    `staging` is a folder that all machines can read and write; it is optional in local mode. The call waits up to `timeout` seconds for
    at least `executors` executors (default: `spark.executor.instances`, or else those that are running). Other keywords are flags of
    `mesh join` for the executors' nodes, such as `cpus=2`.
    """
    if not hasattr(spark, "_jsc"):
        raise InvalidParametersError("spark must be a classic SparkSession; Spark Connect cannot start processes on executors")
    if executors is not None and executors < 1:
        raise InvalidParametersError(f"executors must be at least 1, not {executors}")
    if reserved := [name for name in flags if name in _RESERVED_FLAGS]:
        raise InvalidParametersError(f"{reserved[0]} cannot be set, because each Spark application gets a new private mesh")
    cluster = Cluster(spark, staging, flags, progress)
    try:
        cluster.start_nodes(executors, timeout)
    except BaseException:
        cluster.close()
        raise
    return cluster


class Cluster(Client):
    """A client whose methods also take Spark DataFrames. Create one with `start`.

    For a DataFrame, `predict` and `features` return a DataFrame with the input's columns and the results. The scores and each layer are
    MLlib vectors. It stays valid after the client is closed.
    """

    def __init__(self, spark: SparkSession, staging: "Location | None", flags: Record, progress: bool | None) -> None:
        self._context = spark.sparkContext
        configuration = self._context.getConf()
        self._is_local = is_local = self._context.master.partition("[")[0] in ("local", "local-cluster")
        host = "127.0.0.1" if is_local else configuration.get("spark.driver.host").strip("[]")
        common = ["--no-mdns", *(["--listen=/ip4/127.0.0.1/tcp/0"] if is_local else [])]
        settings: Record = {"command": find_command(), "env": {}}
        self._staging = Staging(spark, staging, is_local)
        self._source = inspect.getsource(_supervisor)
        self._lifelines = Lifelines(host if is_local else configuration.get("spark.driver.bindAddress", host))
        settings |= {"lifeline": [host, self._lifelines.port], "token": self._lifelines.token}
        try:
            own = [*common, "--new-mesh", "--cpus=0", "--gpus=0", "--http=0", "--log-level=warn"]
            # Its own session keeps Ctrl-C and a notebook's interrupt from ending the node along with the current call.
            records = _supervisor.launch(self._source, settings | {"name": "driver", "flags": own, "ready": "http"}, new_session=True)
            if "error" in records:
                raise GradmeshError(f"the driver's node did not start: {records['error']}")
        except BaseException:
            self._lifelines.close()
            raise
        super().__init__(Http(records["http"]["url"], records["http"]["token"]), self._lifelines, progress)
        self._flags = {"no_mdns": True, **({"listen": "/ip4/127.0.0.1/tcp/0"} if is_local else {}), **flags}
        self._settings: Record = settings | {"ready": "joined", "env": {"GRADMESH_INVITE": records["joined"]["invite"]}}

    def __enter__(self) -> "Cluster":
        return self

    @property
    def nodes(self) -> int:
        """The number of executors that have a node."""
        return max(0, len(self._lifelines) - 1)

    def start_nodes(self, executors: int | None = None, timeout: float = 300) -> None:
        """Starts a node on each executor that has none, for example after Spark has added executors. The arguments are those of `start`."""
        deadline = time.monotonic() + timeout
        self._http.json("GET", "server")  # This fails if the client is closed.
        # Local mode ignores this setting.
        instances = "1" if self._is_local else self._context.getConf().get("spark.executor.instances", "1")
        requested = executors or int(instances)
        while True:
            # The list has an entry for the driver too, except in local mode, where the driver is the executor.
            running = max(1, len(self._context._jsc.sc().statusTracker().getExecutorInfos()) - 1)
            # Spark deals tasks out to the executors in turn. A task that finds a node on its executor does nothing.
            tasks = max(running, self._context.defaultParallelism)
            for error in self._context.parallelize([], tasks).mapPartitions(self._task()).collect():
                raise GradmeshError(error)
            wanted = max(requested, running)
            if self.nodes >= wanted:
                break
            if time.monotonic() >= deadline:
                raise UnreachableError(
                    f"only {self.nodes} of {wanted} executors have a node after {timeout} s; "
                    "check that Spark has that many and that they are idle, or change executors= or timeout="
                )
            time.sleep(_POLL_INTERVAL_S)
        # A job that is submitted now must find all devices. A member's release arrives together with its devices.
        deadline = max(deadline, time.monotonic() + 60)
        while sum(m["state"] == "alive" and "release" in m for m in self._http.json("GET", "status")["members"]) <= self.nodes:
            if time.monotonic() >= deadline:
                raise UnreachableError("the executors' nodes have started, but not all have reached the driver's; check the firewall")
            time.sleep(_POLL_INTERVAL_S)

    def _task(self) -> Callable[[object], Iterator[str]]:
        """Returns the function that starts an executor's node and yields its error. It must refer to nothing else in this package."""
        configuration = self._context.getConf()
        default_cores = self._context.defaultParallelism if self._context.master.partition("[")[0] == "local" else 1
        cores = configuration.get("spark.executor.cores", str(default_cores))
        source, settings, flags = self._source, self._settings, _arguments(self._flags)
        has_devices = any(self._flags.get(name) is not None for name in ("cpus", "gpus"))
        cpu_flags = ["--cpus=1", *([] if self._flags.get("threads") else [f"--threads={cores}"])]

        def task(_: object) -> Iterator[str]:
            from pyspark import TaskContext

            supervisor: Record = {}
            exec(source, supervisor)
            gpus = TaskContext.get().resources().get("gpu")
            host = socket.gethostname()
            own = {
                # Each executor has scratch folders of its own.
                "name": f"{host}:{os.environ['SPARK_LOCAL_DIRS'].split(',')[0]}",
                "flags": flags if has_devices or gpus else [*flags, *cpu_flags],
                "env": settings["env"] | ({"CUDA_VISIBLE_DEVICES": ",".join(gpus.addresses)} if gpus else {}),
            }
            if error := supervisor["launch"](source, settings | own).get("error"):
                yield f"the node on {host} did not start: {error}"

        return task

    def _with_data(self, folders: ExitStack, options: Record, **datasets: "Data | None") -> Record:
        for option, data in datasets.items():
            if isinstance(data, DataFrame):
                datasets[option] = for_nodes(self._staging.write(data, folders))
        return super()._with_data(folders, options, **datasets)

    def _infer(self, command: str, model: Model, data: "Data | None", out: "Location | None", options: Record) -> Any:
        if not isinstance(data, DataFrame) or out is not None:
            return super()._infer(command, model, data, out, options)
        layers = [name.strip() for name in options.get("layers", "").split(",")]
        vectors, others = (layers, []) if command == "features" else (["scores"], ["prediction"])
        if taken := [name for name in data.columns if name.lower() in map(str.lower, vectors + others)]:
            raise InvalidParametersError(f"the DataFrame already has a column {taken[0]!r}; drop or rename it")
        with ExitStack() as cleanup:
            rows, results = self._staging.write(data, cleanup), self._staging.new_location(cleanup, ".parquet")
            super()._infer(command, model, for_nodes(rows), for_nodes(results), options)
            frame = self._staging.join(rows, results, vectors, others)
            # A DataFrame reads its files whenever it is used, so they stay until Spark ends.
            cleanup.pop_all()
        return frame


def _arguments(flags: Record) -> list[str]:
    """Converts keywords to flags as the other methods do: True sets a flag, a list repeats it, and a dict repeats it with `key=value`."""
    arguments = []
    for name, value in flags.items():
        flag = f"--{name.replace('_', '-')}"
        if isinstance(value, Mapping):
            value = [f"{key}={item}" for key, item in value.items()]
        if value is True:
            arguments.append(flag)
        elif value is not None and value is not False:
            arguments += [f"{flag}={item}" for item in (value if isinstance(value, list | tuple) else [value])]
    return arguments
