"""Keeps its two newest checkpoints and a log, until it is stopped."""

import random
import time
from pathlib import Path

import torch

import gradmesh

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = gradmesh.attach(model, optimizer)
log = open("train.log", "a")  # noqa: SIM115
for _ in job.epochs(1):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(400_000, 1), 4)):
        for x in step:
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        log.write(f"{job.step}\n")
        if job.is_main and job.step <= 4:
            Path(f"{job.step}.pt").write_bytes(random.Random(job.step).randbytes(9_000_000))
            Path(f"{job.step - 2}.pt").unlink(missing_ok=True)
        if job.step <= 5:
            time.sleep(1)
        if job.step == 6:
            assert Path("4.pt").read_bytes() == random.Random(4).randbytes(9_000_000)
        if job.step == 100:
            print("the script may be stopped", flush=True)
