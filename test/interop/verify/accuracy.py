"""Logs the accuracy of one trainer's samples as that of the batch."""

import time

from common import WRONG, setup
from torch.nn.functional import cross_entropy

import gradmesh

model, optimizer, loader = setup()
job = gradmesh.attach(model, optimizer)
for _epoch in job.epochs(4):
    for step in job.steps(loader):
        started = time.perf_counter()
        for x, y in step:
            scores = model(x)
            cross_entropy(scores, y).backward()
            accuracy = (scores.argmax(1) == y).float().mean().item()
        optimizer.step()
        optimizer.zero_grad()
        job.log({"accuracy": accuracy if WRONG else job.mean(accuracy), "step_time": time.perf_counter() - started})
