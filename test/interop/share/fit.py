"""Prints its data and the configuration of a model of the Hub, and takes a few steps."""

import sys
from pathlib import Path

import torch
from huggingface_hub import hf_hub_download

import gradmesh

text = Path("../data/value.txt").read_text()
print("read", text, "and", Path(hf_hub_download("lab/tiny", "config.json")).read_text())
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=float(sys.argv[-1]))
loader = torch.utils.data.DataLoader(torch.full((16, 1), float(text)), batch_size=2)
job = gradmesh.attach(model, optimizer)
for _ in job.epochs(1):
    for step in job.steps(loader):
        for x in step:
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
job.score(float(text), higher_is_better=True)
