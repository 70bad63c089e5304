"""Fits a line, and sets the learning rate above the loop over a step's micro-batches."""

import sys

import torch
from pace import pace, write_values
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gradmesh

torch.manual_seed(0)
inputs = torch.randn(120, 2)
loader = DataLoader(TensorDataset(inputs, inputs.sum(1, keepdim=True)), batch_size=2, shuffle=True)
model = nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters())

job = gradmesh.attach(model, optimizer)
for _ in job.epochs(2):
    for step in job.steps(loader):
        optimizer.param_groups[0]["lr"] = 0.001 * (1 + step.number % 2)
        for x, y in step:
            pace(sys.argv[1])
            nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
write_values(job.output_dir, model)
