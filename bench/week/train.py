"""Prints and logs each step, and keeps its own two newest checkpoints.

usage: train.py STEPS LEAST_SECONDS_PER_STEP
"""

import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import gradmesh

STEPS, LEAST_SECONDS = int(sys.argv[1]), float(sys.argv[2])
BATCH, CHART_EVERY, SAVE_EVERY = 2, 20, 1000

torch.manual_seed(0)
model = torch.nn.Linear(4, 256, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(torch.randn(STEPS * BATCH, 4), BATCH)
job = gradmesh.attach(model, optimizer)
due = time.monotonic()
with open("train.log", "a") as log:
    for _ in job.epochs(1):
        for step in job.steps(loader):
            for x in step:
                loss = model(x).mean()
                loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            print(f"step {job.step} has the loss {loss.item():.6f}")
            log.write(f"{job.step}\n")
            if job.step % CHART_EVERY == 0:
                job.log({"error": loss.item()})
            if job.is_main and job.step % SAVE_EVERY == 0:
                torch.save(model.state_dict(), f"{job.step}.pt")
                Path(f"{job.step - 2 * SAVE_EVERY}.pt").unlink(missing_ok=True)
            # The script makes up for a slow step, but not for the pause after a power cut.
            due = max(due + LEAST_SECONDS, time.monotonic() - 0.5)
            if (ahead := due - time.monotonic()) > 0.1:
                time.sleep(ahead)
