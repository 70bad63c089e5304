"""A script that needs a data file, a package of its project, a module next to it, a requirement and a variable."""

import json
import os
from pathlib import Path

import greeting
import torch
from neighbour import WIDTH
from tools.shapes import ROWS

import gradmesh

rate = json.loads(Path("data/config.json").read_text())["rate"]
print(f"{greeting.TEXT}, rate {rate}, token {len(os.environ['TOKEN'])}, in {os.getcwd()}")
print("has", [name for name in ("data/config.json", ".env", "ignored.txt") if os.path.exists(name)])

model = torch.nn.Linear(WIDTH, 1)
optimizer = torch.optim.SGD(model.parameters(), rate)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.ones(ROWS, WIDTH)), batch_size=2)
job = gradmesh.attach(model, optimizer)
for _ in job.epochs(2):
    for step in job.steps(loader):
        for (x,) in step:
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
