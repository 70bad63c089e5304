"""Passes Spark DataFrames to and from the nodes as Parquet files, which the executors write and read themselves."""

import os
import tempfile
import uuid
from collections.abc import Sequence
from contextlib import ExitStack

from pyspark import SparkContext
from pyspark.sql import DataFrame, SparkSession, functions

from gradmesh_engine.compat.spark import hadoop_package, java_context

from ._errors import InvalidParametersError

_SCHEMES = ("file", "s3a", "hdfs", "webhdfs", "swebhdfs")
"""The file systems that both Spark and gradmesh can read and write."""
_FILE, _ROW, _OFFSET = "_gradmesh_file", "_gradmesh_row", "_gradmesh_offset"


class Staging:
    """A new folder below `location`, which Spark deletes when its JVM ends."""

    def __init__(self, context: SparkContext, location: str | os.PathLike[str] | None, is_local: bool) -> None:
        if location is None and not is_local:
            raise InvalidParametersError(
                "on a cluster, staging= must name a folder that the driver and all executors can read and write: "
                "a path on a shared file system, hdfs:///FOLDER or s3a://BUCKET/FOLDER"
            )
        if location is None:
            self._root = f"file://{tempfile.mkdtemp(prefix='gradmesh-spark-')}"
        else:
            parent = os.fspath(location)
            # Spark would look for a plain path in its default file system, which may be HDFS.
            parent = parent if "://" in parent else f"file://{os.path.abspath(os.path.expanduser(parent))}"
            if (scheme := parent.partition("://")[0]) not in _SCHEMES:
                raise InvalidParametersError(f"gradmesh cannot read {scheme}://; give staging= a shared path, hdfs:// or s3a://")
            self._root = f"{parent.rstrip('/')}/gradmesh-{uuid.uuid4().hex}"
        self._hadoop_path = hadoop_package(context).fs.Path
        root = self._hadoop_path(self._root)
        self._files = root.getFileSystem(java_context(context).hadoopConfiguration())
        if not self._files.mkdirs(root):
            raise InvalidParametersError(f"cannot create {self._root}; give staging= a folder that you can write to")
        self._files.deleteOnExit(root)

    def new_location(self, cleanup: ExitStack, extension: str = "") -> str:
        """Returns an unused location, which is deleted when `cleanup` closes."""
        location = f"{self._root}/{uuid.uuid4().hex}{extension}"
        cleanup.callback(lambda: self._files.delete(self._hadoop_path(location), True))
        return location

    def write(self, frame: DataFrame, cleanup: ExitStack) -> str:
        """Has the executors write a DataFrame, and returns its location."""
        location = self.new_location(cleanup)
        frame.write.parquet(location)
        return location

    def join(self, spark: SparkSession, rows: str, results: str, vectors: Sequence[str], others: Sequence[str]) -> DataFrame:
        """Adds columns of the file `results` to the staged `rows`. The arrays in the columns `vectors` become MLlib vectors."""
        # MLlib takes long to import, and only this method needs it.
        from pyspark.ml.functions import array_to_vector

        column = functions.col
        inputs = spark.read.parquet(rows)
        inputs = inputs.select("*", column("_metadata.file_name").alias(_FILE), column("_metadata.row_index").alias(_ROW))
        # A result's id is the number of its row among all files, in the order of their names.
        offsets, total = [], 0
        for name, count in sorted(inputs.groupBy(_FILE).count().collect()):
            offsets.append(functions.struct(functions.lit(name).alias(_FILE), functions.lit(total).cast("long").alias(_OFFSET)))
            total += count
        table = spark.range(1).select(functions.inline(functions.array(*offsets)))
        inputs = inputs.join(functions.broadcast(table), _FILE).withColumn(_ROW, column(_ROW) + column(_OFFSET))
        outputs = spark.read.parquet(results).select(
            column("id").alias(_ROW),
            *(column(_quoted(name)) for name in others),
            *(array_to_vector(column(_quoted(name))).alias(name) for name in vectors),
        )
        return inputs.join(outputs, _ROW).drop(_FILE, _ROW, _OFFSET)


def for_nodes(location: str) -> str:
    """Converts a location for gradmesh. Hadoop takes the rest of a file URL literally, and gradmesh would percent-decode it."""
    return location.removeprefix("file://")


def _quoted(name: str) -> str:
    """Keeps Spark from taking a layer's name, such as `layer4.1`, for a nested field."""
    return f"`{name.replace('`', '``')}`"
