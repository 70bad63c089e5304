"""Takes the negatives of a contrastive loss from its own part of the batch."""

import torch
from common import WRONG, setup
from torch.nn.functional import cross_entropy

import gradmesh

model, optimizer, loader = setup(dropout=0.1)
job = gradmesh.attach(model, optimizer)
gather = (lambda rows: rows) if WRONG else job.all_gather
for _epoch in job.epochs(3):
    for step in job.steps(loader):
        for x, _ in step:
            scores = gather(model(x)) @ gather(model(x.flip(1))).T
            cross_entropy(scores, torch.arange(len(scores))).backward()
        optimizer.step()
        optimizer.zero_grad()
