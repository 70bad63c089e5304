"""Trains twice with the VALUE of its node. The first stage only starts from it, and the second has a penalty with that factor."""

import os
import sys

import torch
from pace import pace, write_values
from torch.utils.data import DataLoader

import gradmesh

value = float(os.environ.get("VALUE", 1))
loader = DataLoader(torch.linspace(0, 1, 1600)[:, None], batch_size=8)


def fit(model, rate, penalty, slow_while=None):
    optimizer = torch.optim.SGD(model.parameters(), rate)
    job = None if "--stock" in sys.argv else gradmesh.attach(model, optimizer)
    for _ in job.epochs(1) if job else range(1):
        for step in job.steps(loader) if job else ([batch] for batch in loader):
            for x in step:
                ((model(x) - x).square().mean() + penalty * model[-1].weight.square().sum()).backward()
            optimizer.step()
            optimizer.zero_grad()
            pace(slow_while)
    return job.output_dir if job else "output"


def line(weight):
    layer = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.constant_(layer.weight, weight)
    return layer


fit(torch.nn.Sequential(torch.nn.Dropout(0.3), line(value)), 0.01 * value, 0)
# The penalty has no gradient in the first step.
model = torch.nn.Sequential(line(0))
write_values(fit(model, 0.01, value, sys.argv[1]), model)
