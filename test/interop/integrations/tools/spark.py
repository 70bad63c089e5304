"""Writes the same samples as NumPy arrays and, with Spark, in each form that Spark users have. Every form is one folder."""

import io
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


def npy_bytes(row):
    file = io.BytesIO()
    np.save(file, row)
    return bytearray(file.getvalue())


def write_sequence_files(spark):
    """Writes `x` with each kind of key and compression, and `wide`, whose blocks are larger than a codec's buffer."""
    hadoop = "org.apache.hadoop."

    def save(name, pairs, key, codec=None, unit="BLOCK"):
        prefix = "mapreduce.output.fileoutputformat.compress"
        conf = {prefix: "true", f"{prefix}.type": unit, f"{prefix}.codec": f"{hadoop}io.compress.{codec}"} if codec else {}
        classes = [f"{hadoop}mapreduce.lib.output.SequenceFileOutputFormat", f"{hadoop}io.{key}", f"{hadoop}io.BytesWritable"]
        spark.sparkContext.parallelize(pairs, 2).saveAsNewAPIHadoopFile(str(folder / name), *classes, conf=conf)

    def serialized(value):
        file = java.io.ByteArrayOutputStream()
        stream = java.io.ObjectOutputStream(file)
        stream.writeObject(value)
        stream.close()
        return bytearray(file.toByteArray())

    jvm = spark.sparkContext._jvm
    java = jvm.java
    pairs = [(int(label), npy_bytes(row)) for label, row in zip(y, x, strict=True)]
    spark.sparkContext.parallelize([(str(label), value) for label, value in pairs], 2).saveAsSequenceFile(str(folder / "text"))
    save("gzip", pairs, "IntWritable", "GzipCodec")
    save("deflate", pairs, "IntWritable", "DefaultCodec", "RECORD")
    save("snappy", pairs, "IntWritable", "SnappyCodec", "RECORD")
    save("bzip2", pairs, "IntWritable", "BZip2Codec")

    wide = np.tile(x[::10], 12_000)
    np.savez(folder / "wide.npz", x=wide, y=y[::10])
    for codec in ["Snappy", "Lz4"]:
        save(
            f"wide-{codec}",
            [(int(label), npy_bytes(row)) for label, row in zip(y[::10], wide, strict=True)],
            "IntWritable",
            f"{codec}Codec",
        )

    # CaffeOnSpark's key is a serialized tuple of the id, the label, the shape, and whether the image is encoded.
    images = random.integers(256, size=(6, 1, 6, 5), dtype=np.uint8)
    np.savez(folder / "images.npz", x=images, y=y[::10])
    keys = [serialized(jvm.scala.Tuple6(f"{i}", str(label), 1, 6, 5, False)) for i, label in enumerate(y[::10])]
    save("tuples", [(key, bytearray(image.tobytes())) for key, image in zip(keys, images, strict=True)], "BytesWritable")


builder = SparkSession.builder.master("local[1]").config("spark.ui.enabled", "false")
spark = builder.config("spark.driver.extraJavaOptions", "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC").getOrCreate()
write_parquet(spark)
write_sequence_files(spark)
spark.stop()
