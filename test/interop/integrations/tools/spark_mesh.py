"""Uses gradmesh.spark, given a master and its number of executors, and prints what happened as JSON. TMPDIR must be an empty folder."""

import json
import os
import re
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import numpy as np
from pyspark.ml.classification import LogisticRegression
from pyspark.ml.linalg import Vectors
from pyspark.sql import SparkSession

import gradmesh.spark

os.environ.update(SPARK_LOCAL_IP="127.0.0.1", PYSPARK_PYTHON=sys.executable)
# The executors must not need the package.
del os.environ["PYTHONPATH"]
folder = Path(tempfile.gettempdir())
facts = {}


def node_commands(file="cmdline"):
    commands = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):  # The process has ended.
            if f"--state-dir={folder}/" in path.read_text(errors="replace"):
                commands.append(path.with_name(file).read_text(errors="replace").replace("\0", " "))
    return commands


def leftovers():
    return node_commands() + [str(path) for path in folder.glob("gradmesh-*") if not path.name.startswith("gradmesh-spark-")]


def error_of(call):
    try:
        call()
    except gradmesh.GradmeshError as error:
        return f"{type(error).__name__}: {error}"


spark = (
    SparkSession.builder.master(sys.argv[1])
    .config(map={"spark.ui.enabled": "false", "spark.sql.shuffle.partitions": "2", "spark.sql.files.maxRecordsPerFile": "70"})
    .config("spark.driver.extraJavaOptions", "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC")
    .getOrCreate()
)
# No line separates these classes, so logistic regression needs the network's features.
x = np.random.default_rng(0).uniform(-1, 1, (400, 2)).astype(np.float32)
y = (x[:, 0] * x[:, 1] > 0).astype(int)
frame = spark.createDataFrame([(i, Vectors.dense(x[i]), int(y[i])) for i in range(len(x))], ["id", "features", "label"])
# Without the cache, each use of the rows would start Python workers.
frame.cache()
train, test = frame.where("id < 300"), frame.where("id >= 300")

facts["scheme"] = error_of(lambda: gradmesh.spark.start(spark, staging="ftp:///tmp"))
facts["badFlag"] = error_of(lambda: gradmesh.spark.start(spark.sparkContext, cpus="many"))
facts["afterFailedStart"] = leftovers()

staging = folder / "staged data 100%"
options = {"steps": 200, "batch": 10, "lr": 0.1, "checkpoint_every": 200, "evaluate_every": 200, "out": folder / "run"}
with suppress(ZeroDivisionError), gradmesh.spark.start(spark, staging=staging, executors=int(sys.argv[2]), threads=1) as mesh:
    mesh.start_nodes()
    invite = re.search(r"GRADMESH_INVITE=(\S+)", " ".join(node_commands("environ")))[1]
    facts |= {"nodes": mesh.nodes, "commands": node_commands(), "invite": invite}
    run = mesh.train("mlp?hidden=32", train, test_data=test, **options)
    facts |= {"accuracy": run.accuracy, "trainers": mesh.metrics(run)["trainer"].nunique()}
    features = mesh.features(run, frame, layers="ip1,relu1")
    predictions = mesh.predict(run, test.drop("label"))
    facts["taken"] = error_of(lambda: mesh.features(run, features, layers="relu1"))
    raise ZeroDivisionError
facts["afterError"] = leftovers()
facts["staged"] = len(list(staging.glob("*/[!.]*")))

rows = sorted(features.cache().collect())
facts["columns"] = {"features": features.dtypes, "predictions": predictions.columns}
facts["ids"] = [row.id for row in rows]
# The first layer is an affine function of the input, so a row with another row's features would not fit.
inputs, outputs = np.column_stack([x, np.ones(len(x))]), np.array([row.ip1.toArray() for row in rows])
facts["largestDifference"] = float(np.abs(inputs @ np.linalg.lstsq(inputs, outputs, rcond=None)[0] - outputs).max())
facts["predictionAccuracy"] = float(np.mean([row.prediction == y[row.id] for row in predictions.collect()]))
regression = LogisticRegression(featuresCol="relu1", maxIter=5).fit(features.where("id < 300"))
facts["regressionAccuracy"] = regression.evaluate(features.where("id >= 300")).accuracy
spark.stop()
print(json.dumps(facts))
