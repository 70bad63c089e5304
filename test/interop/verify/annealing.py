"""Counts its steps inside the inner loop, which runs again after a failure."""

from common import WRONG, setup
from torch.nn.functional import cross_entropy

import gradmesh

model, optimizer, loader = setup()
job = gradmesh.attach(model, optimizer)
calls = 0
for _epoch in job.epochs(8):
    for step in job.steps(loader):
        for x, y in step:
            calls += 1
            temperature = 1 + 4 / (calls if WRONG else step.number + 1)
            cross_entropy(model(x) / temperature, y).backward()
        optimizer.step()
        optimizer.zero_grad()
