"""Fits a line with two groups of parameters, and writes its weights at the end of each epoch and after the last."""

import argparse
import os

import torch
from pace import write_values
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gradmesh

parser = argparse.ArgumentParser()
parser.add_argument("--optimizer", default="SGD")
parser.add_argument("--batch", type=int, default=12)
args = parser.parse_args()

torch.manual_seed(0)
inputs = torch.randn(48, 2)
loader = DataLoader(TensorDataset(inputs, inputs @ torch.tensor([[2.0], [-3.0]]) + 1), args.batch)
model = nn.Linear(2, 1)
groups = [{"params": [model.weight], "weight_decay": 0.1}, {"params": [model.bias], "weight_decay": 0, "lr": 0.05}]
optimizer = getattr(torch.optim, args.optimizer)(groups, 0.2)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)

job = gradmesh.attach(model, optimizer, scheduler)
for _ in job.epochs(6):
    for step in job.steps(loader):
        for x, y in step:
            nn.functional.mse_loss(model(x), y).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 3)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    if job.is_main:
        write_values(os.path.join(job.output_dir, "validated"), model)
write_values(job.output_dir, model)
