"""Warms the learning rate up by a counter of its own, instead of job.step."""

from common import WRONG, setup
from torch.nn.functional import cross_entropy

import gradmesh

model, optimizer, loader = setup(dropout=0.2)
job = gradmesh.attach(model, optimizer)
iteration = 0
for _epoch in job.epochs(10):
    for step in job.steps(loader):
        for x, y in step:
            cross_entropy(model(x), y).backward()
        iteration += 1
        optimizer.param_groups[0]["lr"] = 0.01 * min(1, (iteration if WRONG else job.step) / 100)
        optimizer.step()
        optimizer.zero_grad()
