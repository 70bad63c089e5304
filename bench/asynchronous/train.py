"""A script whose steps mostly sleep, as if they waited for a GPU. The variable SLOWDOWN multiplies that time.

usage: train.py STEPS MS_PER_SAMPLE
"""

import os
import sys
import time

import torch
from torch.utils.data import DataLoader, TensorDataset

import gradmesh

BATCH, FEATURES = 32, 400
steps, seconds_per_sample = int(sys.argv[1]), float(sys.argv[2]) / 1000 * float(os.environ.get("SLOWDOWN", 1))
model = torch.nn.Linear(FEATURES, FEATURES)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = DataLoader(TensorDataset(torch.randn(steps * BATCH, FEATURES)), BATCH)

job = gradmesh.attach(model, optimizer, check=False)
for _ in job.epochs(1):
    for step in job.steps(loader):
        for (inputs,) in step:
            time.sleep(seconds_per_sample * len(inputs))
            (model(inputs) - inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
