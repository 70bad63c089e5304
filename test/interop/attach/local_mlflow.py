"""Logs to a local store of MLflow on every trainer. The main trainer dies once, before step 5."""

import os
import site
import sys
from pathlib import Path

import torch

import gradmesh

packages, marker = sys.argv[1], Path(sys.argv[2])
site.addsitedir(packages)
import mlflow  # noqa: E402

mlflow.set_tracking_uri("sqlite:///mlflow.db")
mlflow.set_experiment("local")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
job = gradmesh.attach(model, optimizer)
with mlflow.start_run():
    for _ in job.epochs(2):
        for step in job.steps(torch.utils.data.DataLoader(torch.ones(16, 1), 4)):
            for inputs in step:
                if job.step == 4 and job.is_main and not marker.exists():
                    marker.touch()
                    os._exit(1)
                model(inputs).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            mlflow.log_metric("loss", step.loss, step=job.step)
