"""Trains a model that is saved in the background, and writes a large result once. usage: large_results.py EPOCHS"""

import random
import sys
from pathlib import Path

import torch

import gradmesh

model = torch.nn.Linear(1500, 1500)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = gradmesh.attach(model, optimizer)
loader = torch.utils.data.DataLoader(torch.ones(16, 1500), 4)
result, content = Path("large.bin"), random.Random(0).randbytes(70_000_000)
for epoch in job.epochs(int(sys.argv[1])):
    for step in job.steps(loader):
        for x in step:
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    if epoch == 0 and job.is_main:
        result.write_bytes(content)
    if epoch >= 3:
        assert result.read_bytes() == content
