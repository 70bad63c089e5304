"""A script with tensors that have no place in the checkpoints of earlier formats. An epoch has 12 steps."""

import copy
import os
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gradmesh

torch.manual_seed(3)
features = torch.rand(93, 6)
loader = DataLoader(TensorDataset(features, features[:, :3].argmax(1)), batch_size=8, shuffle=True)
model = nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 8), nn.Linear(8, 16, bias=False), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 3))
model.register_buffer("mask", torch.full([3], -torch.inf), persistent=False)
# The optimizer has the second of these frozen layers, but not the first.
model[:2].requires_grad_(False)
optimizer = torch.optim.AdamW(model[1:].parameters(), 0.02, eps=1e-4)
average = copy.deepcopy(model).requires_grad_(False)

job = gradmesh.attach(model, optimizer, average)
for epoch in job.epochs(3):
    if epoch == 3:
        optimizer.add_param_group({"params": model[0].requires_grad_().parameters()})
    for step in job.steps(loader):
        for inputs, labels in step:
            time.sleep(float(os.environ.get("STEP_SECONDS", 0)))
            nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
        optimizer.zero_grad()
        average[-1].bias.lerp_(model[-1].bias.detach(), 0.1)
    # The first epoch's model stays the best.
    if hasattr(job, "score"):
        job.score(epoch, "loss")
assert not any(parameter.requires_grad for parameter in model[:2].parameters())
