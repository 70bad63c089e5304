"""Trains with a fault in step 12 of 24. The result depends on the momentum and on a buffer that each forward pass changes."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

import gradmesh

fault, marks = sys.argv[1], Path(sys.argv[2])
torch.manual_seed(0)
model = torch.nn.Linear(3, 1)
model.register_buffer("seen", torch.zeros((), dtype=torch.int64))
optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
loader = torch.utils.data.DataLoader(torch.randn(24 * 16, 3), batch_size=16)


def backward(inputs):
    model.seen += len(inputs)
    (model(inputs) - 1).square().mean().backward()


def die_once():
    if not (marks / "died").exists():
        (marks / "died").touch()
        os.kill(os.getpid(), signal.SIGKILL)


if fault == "stock":
    for inputs in loader:
        backward(inputs)
        optimizer.step()
        optimizer.zero_grad()
else:
    job = gradmesh.attach(model, optimizer)
    for _ in job.epochs(1):
        for step in job.steps(loader):
            is_due = step.number == 12 and not (marks / "fixed").exists()
            for inputs in step:
                if fault == "gathers":
                    job.all_gather(inputs)
                backward(inputs)
                if fault in ("memory", "gathers") and len(inputs) > 8:
                    raise torch.OutOfMemoryError("CUDA out of memory")
                if is_due and fault == "perturbs":
                    model.weight.detach().add_(1)
                if is_due and fault in ("mistake", "perturbs"):
                    raise ValueError("a mistake")
                if is_due and fault == "dies":
                    # The coordinator learns the step from a heartbeat.
                    time.sleep(2)
                    die_once()
                if is_due and fault in ("memory", "gathers") and not job.is_main:
                    die_once()
            optimizer.step()
            if is_due and fault == "update":
                raise ValueError("a mistake")
            optimizer.zero_grad()
            if job.is_main:
                with open(marks / "steps", "a") as steps:
                    print(job.step, file=steps)
(marks / "result.json").write_text(json.dumps({"weights": model.weight[0].tolist(), "seen": int(model.seen)}))
