"""Keeps its best model by a record that it has not attached. The validation loss rises."""

import torch
from common import WRONG, State, setup
from torch.nn.functional import cross_entropy

import gradmesh

model, optimizer, loader = setup()
best = State(loss=float("inf"))
job = gradmesh.attach(model, optimizer, *[] if WRONG else [best])
for _epoch in job.epochs(10):
    for step in job.steps(loader):
        for x, y in step:
            cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        inputs, labels = loader.dataset[:100]
        loss = cross_entropy(model(inputs), (labels + 1) % 3).item()
    if loss < best.loss:
        best.loss = loss
        if job.is_main:
            torch.save(model.state_dict(), f"{job.output_dir}/best.pt")
