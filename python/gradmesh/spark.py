"""Trains on Spark DataFrames, with one node on each executor.

import gradmesh.spark

with gradmesh.spark.start(spark) as mesh:
    run = mesh.train("mlp?hidden=64", frame, epochs=5)
    features = mesh.features(run, frame, layers="fc1")
"""

from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

from pyspark import SparkContext
from pyspark.sql import DataFrame, SparkSession

from gradmesh_engine.compat.spark import has_jvm

from ._client import Client, Location, Model
from ._data import Data
from ._errors import InvalidParametersError
from ._http import Record
from ._nodes import Nodes, is_local
from ._staging import Staging, for_nodes

__all__ = ["Cluster", "start"]


def start(
    spark: SparkSession | SparkContext,
    *,
    staging: Location | None = None,
    executors: int | None = None,
    timeout: float = 300,
    progress: bool | None = None,
    **flags: Any,
) -> Cluster:
    """Starts a node on each executor, and one without devices on the driver. They end when the client is closed or this process ends.

    `spark` may also be a SparkContext, which starts several seconds sooner than a session and suffices for data in files.
    `staging` is a folder that all machines can read and write; it is optional in local mode. The call waits up to `timeout` seconds for
    at least `executors` executors (default: `spark.executor.instances`, or else those that are running). Other keywords are flags of
    `mesh join` for the executors' nodes, such as `cpus=2`. Executors that Spark adds or replaces later get a node by themselves.
    `timeout` does not interrupt a Spark job that is waiting for a free executor.

    A node occupies no task slot, so Spark's jobs keep running beside it and share its cores. Its memory is outside the JVM, so on YARN
    and Kubernetes raise `spark.executor.memoryOverhead`. Its ports are chosen at random. The job survives lost executors, but Spark
    itself ends the application after `spark.executor.maxNumFailures` of them.

    Example::

        with gradmesh.spark.start(spark, staging="hdfs:///tmp/gradmesh") as cluster:
            run = cluster.train("lenet", "digits", epochs=2)
    """
    if not has_jvm(spark):
        raise InvalidParametersError(
            "spark must be a classic SparkSession or a SparkContext; Spark Connect cannot start processes on executors"
        )
    if executors is not None and executors < 1:
        raise InvalidParametersError(f"executors must be at least 1, not {executors}")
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

    def __init__(self, spark: SparkSession | SparkContext, staging: Location | None, flags: Record, progress: bool | None) -> None:
        context = spark if isinstance(spark, SparkContext) else spark.sparkContext
        self._staging = Staging(context, staging, is_local(context))
        self._nodes = Nodes(context, _arguments(flags))
        super().__init__(self._nodes.http, self._nodes, progress)

    def __enter__(self) -> Cluster:
        return self

    @property
    def nodes(self) -> int:
        """The number of executors that have a node."""
        return len(self._nodes)

    def start_nodes(self, executors: int | None = None, timeout: float = 300) -> None:
        """Waits until every executor has a node, for example after you have asked Spark for more. The arguments are those of `start`."""
        self._nodes.start(executors, timeout)

    def _with_data(self, folders: ExitStack, options: Record, **datasets: Data | None) -> Record:
        for option, data in datasets.items():
            if isinstance(data, DataFrame):
                datasets[option] = for_nodes(self._staging.write(data, folders))
        return super()._with_data(folders, options, **datasets)

    def _infer(self, command: str, model: Model, data: Data | None, out: Location | None, options: Record) -> Any:
        if not isinstance(data, DataFrame) or out is not None:
            return super()._infer(command, model, data, out, options)
        layers = [name.strip() for name in options.get("layers", "").split(",")]
        vectors, others = (layers, []) if command == "features" else (["scores"], ["prediction"])
        if taken := [name for name in data.columns if name.lower() in map(str.lower, vectors + others)]:
            raise InvalidParametersError(f"the DataFrame already has a column {taken[0]!r}; drop or rename it")
        with ExitStack() as cleanup:
            rows, results = self._staging.write(data, cleanup), self._staging.new_location(cleanup, ".parquet")
            super()._infer(command, model, for_nodes(rows), for_nodes(results), options)
            frame = self._staging.join(data.sparkSession, rows, results, vectors, others)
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
