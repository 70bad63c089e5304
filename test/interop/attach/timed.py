"""A script whose passes are sleeps with a large fixed part, and which leaves a large file."""

import os
import pathlib
import time

import torch
from torch.utils.data import DataLoader

import gradmesh

# Only the frozen layer is large, so that the steps need no time on a slow link.
model = torch.nn.Sequential(torch.nn.Linear(1000, 500).requires_grad_(False), torch.nn.Linear(500, 1))
optimizer = torch.optim.SGD(model[1].parameters(), 0.001)
job = gradmesh.attach(model, optimizer)
for _ in job.epochs(1):
    for step in job.steps(DataLoader(torch.ones(80, 1000), 8)):
        for inputs in step:
            time.sleep(0.32 + 0.01 * len(inputs))
            model(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
pathlib.Path("large.bin").write_bytes(os.urandom(40_000_000))
