"""Trains a head, then the whole model on other data, and then a new model with a bad sample. With --stock, it is the plain loop."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset


def die_once(job):
    """The main trainer dies, and the others take slow steps until its replacement has got here."""
    marker = Path(sys.argv[1])
    if not marker.exists() and job.is_main:
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if marker.exists() and not has_trained:
        marker.write_text("joined")
    if marker.exists() and not marker.read_text():
        time.sleep(1)


def fit(model, count, batch_size, epochs, after_step=lambda _job: None, overflows=False):
    inputs = torch.randn(count, 3)
    scaler = torch.amp.GradScaler("cpu", enabled=overflows)
    if overflows:
        inputs[0] = torch.inf
    loader = DataLoader(TensorDataset(inputs, inputs.sum(1, keepdim=True).sin()), batch_size, shuffle=True)
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 0.01, momentum=0.5)
    job, steps = None, 0
    if "--stock" not in sys.argv:
        import gradmesh

        job = gradmesh.attach(model, optimizer, scaler)
        if job.is_main:
            print("this line never runs")
    for _ in job.epochs(epochs) if job else range(epochs):
        for step in job.steps(loader) if job else ([batch] for batch in loader):
            for x, y in step:
                scaler.scale((model(x) - y).square().mean()).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            steps += 1
            if job:
                after_step(job)
    return steps


torch.manual_seed(0)
first = torch.nn.Sequential(torch.nn.Linear(3, 4).requires_grad_(False), torch.nn.Tanh(), torch.nn.Linear(4, 1))
has_trained = fit(first, 16, 4, 2) > 0
fit(first.requires_grad_(True), 500, 5, 1, die_once)
second = torch.nn.Linear(3, 1)
fit(second, 9, 6, 3, overflows=True)
weights = torch.cat([p.flatten() for p in (*first.parameters(), *second.parameters())])
Path("weights.json").write_text(json.dumps(weights.tolist()))
