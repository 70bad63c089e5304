"""Saves a moving average of the weights that it has not attached."""

import copy

import torch
from common import WRONG, setup
from torch.nn.functional import cross_entropy

import gradmesh

model, optimizer, loader = setup()
average = copy.deepcopy(model).requires_grad_(False)
job = gradmesh.attach(model, optimizer, *[] if WRONG else [average])
for _epoch in job.epochs(5):
    for step in job.steps(loader):
        for x, y in step:
            cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        for mean, parameter in zip(average.parameters(), model.parameters(), strict=True):
            mean.lerp_(parameter.detach(), 0.001)
torch.save(average.state_dict(), "average.pt")
