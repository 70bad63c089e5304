"""A loop with micro-batches that changes gradients after the backward pass in its second epoch, and sets the weight late in its third."""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from pace import write_values
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gradmesh

marker = Path(sys.argv[1])
state = {"isInBackward": False}
reduce = dist.reduce


def watched(*args, **kwargs):
    if state["isInBackward"]:
        marker.touch()
    return reduce(*args, **kwargs)


def wait_for_a_sum(_gradient):
    state["isInBackward"] = True
    if "GRADMESH_TEST_NODE" in os.environ and not marker.exists():
        time.sleep(0.5)
    state["isInBackward"] = False


dist.reduce = watched
torch.manual_seed(0)
inputs = torch.randn(49, 4)
loader = DataLoader(TensorDataset(inputs, (inputs.sum(1) > 0).long()), batch_size=16)
model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 2))
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)

job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(3):
    for step in job.steps(loader, micro_batch_size=2):
        for x, y in step:
            hidden = model[:2](x)
            hidden.register_hook(wait_for_a_sum)
            nn.functional.cross_entropy(model[2:](hidden), y).backward()
            # Micro-batches are the same pairs on one trainer and on four, and only some trainers get one of these.
            if epoch == 1 and x[0, 0] > 1:
                model[-1].weight.grad.data.mul_(3)
            if epoch == 2:
                step.weight = 1 + y.sum()
        optimizer.step()
        optimizer.zero_grad()

write_values(job.output_dir, model)
