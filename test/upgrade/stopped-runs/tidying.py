"""An attached script that deletes a submitted file, and writes results into its project and to the place that its argument names."""

import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import gradmesh

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
job = gradmesh.attach(model, optimizer)
for _ in job.epochs(1):
    for step in job.steps(DataLoader(torch.ones(8, 1), batch_size=4)):
        for inputs in step:
            model(inputs).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
Path("stale.txt").unlink()
Path("inside.txt").write_text("inside")
# A snapshot stores a file of this size as an object.
Path("large.bin").write_bytes(bytes(range(256)) * 2**15)
Path(sys.argv[1]).mkdir(exist_ok=True)
Path(sys.argv[1], "outside.txt").write_text("outside")
