"""A job is one run in MLflow, W&B and TensorBoard, through a change of its main trainer and a resume.

The slow step `unchanged` of .ci/run passes this file to pytest. GRADMESH_TOOLS_PYTHON has the server of MLflow.
"""

import json
import os
import signal
import socket
import subprocess
import time
import urllib.request

import mlflow
import pytest
import torch.utils.tensorboard  # noqa: F401
import wandb  # noqa: F401
from generated.runner import Schedule, run_job
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from wandb.proto.wandb_internal_pb2 import Record

from . import hf_cases, hf_program, lightning_cases, lightning_program  # noqa: F401

SCHEDULE = Schedule(2, ((2, "replace"), (5, "resume")))
ACCELERATE = """
import gradmesh.accelerate
accelerator = gradmesh.accelerate.Accelerator(cpu=True, log_with=["mlflow", "wandb", "tensorboard"], project_dir="logs")
accelerator.init_trackers("accelerate", {"rate": 0.1})
model = Module()
model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
for epoch in accelerator.epochs(2, max_steps=8):
    for step in accelerator.steps(model.train_dataloader()):
        for batch in step:
            accelerator.backward(model.loss(batch))
        optimizer.step()
        accelerator.log({"loss": step.loss}, step=accelerator.job.step)
accelerator.end_training()
"""
HF = """
import mlflow, time, wandb
run = wandb.init(config={"rate": 0.1})
class Flushing(TrainerCallback):
    def on_log(self, *_, **__):
        mlflow.flush_async_logging()
train(report_to=["mlflow", "wandb", "tensorboard"], logging_steps=1, callbacks=[Flushing()], run_name=str(time.time()))
run.finish()
"""
LIGHTNING = """
from pytorch_lightning import loggers
import os, wandb
server = loggers.MLFlowLogger("lightning", tracking_uri=os.environ["MLFLOW_TRACKING_URI"])
train(logger=[loggers.WandbLogger(), server, loggers.TensorBoardLogger("logs")], log_every_n_steps=1, max_steps=8)
wandb.finish()
"""
SCRIPTS = {"hf": hf_cases.case(HF), "lightning": lightning_cases.case(LIGHTNING), "accelerate": lightning_cases.case(ACCELERATE)}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    flags = ["--workers", "1", "--port", str(port), "--backend-store-uri", "sqlite:///runs.db"]
    variables = os.environ | {"MLFLOW_DISABLE_TELEMETRY": "true", "MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false"}
    command = [os.environ["GRADMESH_TOOLS_PYTHON"], "-m", "mlflow", "server", *flags]
    with subprocess.Popen(command, cwd=tmp_path_factory.mktemp("mlflow"), env=variables, start_new_session=True) as process:
        try:
            yield _when_ready(f"http://127.0.0.1:{port}", process)
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def _when_ready(url, process):
    deadline = time.monotonic() + 120
    while True:
        try:
            urllib.request.urlopen(f"{url}/health").close()
            return url
        except OSError:
            assert process.poll() is None and time.monotonic() < deadline, "MLflow has not started"
            time.sleep(0.5)


def _logged_rows(path):
    """Reads the history in an offline run. The file has blocks of 32 KiB, whose fragments have a checksum, a length and a kind."""
    content, position, record = path.read_bytes(), 7, b""
    while position + 7 <= len(content):
        if 0 < -position % 2**15 < 7:
            position += -position % 2**15
            continue
        length, kind = int.from_bytes(content[position + 4 : position + 6], "little"), content[position + 6]
        record += content[position + 7 : position + 7 + length]
        position += 7 + length
        if kind in (1, 4):
            yield {item.key or "/".join(item.nested_key): json.loads(item.value_json) for item in Record.FromString(record).history.item}
            record = b""


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_job_is_one_run_in_each_tracker(name, server, tmp_path, monkeypatch):
    variables = dict(MLFLOW_TRACKING_URI=server, MLFLOW_EXPERIMENT_NAME=name, WANDB_MODE="offline", WANDB_ERROR_REPORTING="false")
    for variable, value in (variables | dict.fromkeys(("WANDB_CACHE_DIR", "WANDB_CONFIG_DIR"), str(tmp_path))).items():
        monkeypatch.setenv(variable, value)
    folder = tmp_path / "job"
    assert run_job(SCRIPTS[name].script(), SCHEDULE, folder, adapts=True, outputDir=str(tmp_path / "output")) == []

    client = mlflow.MlflowClient(server)
    (run,) = client.search_runs([client.get_experiment_by_name(name).experiment_id], run_view_type=mlflow.entities.ViewType.ALL)
    losses = {metric.step: metric.value for metric in client.get_metric_history(run.info.run_id, "loss")}
    assert len(losses) == 8 and run.info.status == "FINISHED"
    last_loss = pytest.approx(losses[max(losses)])
    tag = "train/loss" if name == "hf" else "loss"

    # Offline, each main trainer leaves a part of the run, and `wandb sync` uploads them under their common id.
    parts = sorted(folder.glob("wandb/offline-run-*/run-*.wandb"))
    assert len({part.name for part in parts}) == 1
    assert [row[tag] for row in _logged_rows(parts[-1]) if tag in row][-1] == last_loss

    curves = [EventAccumulator(str(own)).Reload() for own in {path.parent for path in folder.rglob("events.out.tfevents.*")}]
    (curve,) = [events.Scalars(tag) for events in curves if tag in events.Tags()["scalars"]]
    assert {event.step: event.value for event in curve} == pytest.approx(losses)
