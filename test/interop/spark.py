"""Writes the same samples as NumPy arrays and, with Spark, in each form that Spark users have. Every form is one folder."""

import os
import sys
from pathlib import Path

import numpy as np
from pyspark.ml.linalg import Vectors
from pyspark.sql import SparkSession

os.environ.update(SPARK_LOCAL_IP="127.0.0.1", PYSPARK_PYTHON=sys.executable)
folder = Path(sys.argv[1])
random = np.random.default_rng(0)
x = (random.normal(size=(60, 8)) * (random.random((60, 8)) < 0.5)).astype(np.float32)
y = np.arange(60) // 20
(folder / "npy").mkdir()
for split in ["train", "test"]:
    np.save(folder / f"npy/{split}_x.npy", x)
    np.save(folder / f"npy/{split}_y.npy", y)


def vector(position, row):
    return Vectors.dense(row) if position % 2 else Vectors.sparse(len(row), [(i, value) for i, value in enumerate(row) if value])


def write_parquet(spark):
    rows = [(vector(i, row), row, int(y[i])) for i, row in enumerate(x.tolist())]
    frame = spark.createDataFrame(rows, ["features", "list", "label"]).coalesce(1).cache()
    frame.select("features", "label").write.option("maxRecordsPerFile", 25).parquet(str(folder / "vectors"))
    frame.select("features", "label").write.partitionBy("label").parquet(str(folder / "partitioned"), compression="zstd")
    frame.selectExpr("cast(list as array<float>) as list", "cast(label as double) as label").write.parquet(str(folder / "lists"))


builder = SparkSession.builder.master("local[1]").config("spark.ui.enabled", "false")
spark = builder.config("spark.driver.extraJavaOptions", "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC").getOrCreate()
write_parquet(spark)
spark.stop()
