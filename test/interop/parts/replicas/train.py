"""Trains network.py. A file in the test's folder makes one trainer hang inside a sum between replicas."""

import time

import network
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

import gradmesh

folder = network.FOLDER
device = "cuda" if torch.cuda.is_available() else "cpu"
allreduce = dist.ProcessGroupNCCL.allreduce


def allreduce_or_hang(group, tensors, *options):
    # Only the first shard, which has the odd rows, sums this many values.
    if group.rank() == 1 and isinstance(tensors, list) and tensors[0].numel() > 2300 and (folder / "hang").exists():
        (folder / "hang").rename(folder / "hangs")
        time.sleep(600)
    return allreduce(group, tensors, *options)


dist.ProcessGroupNCCL.allreduce = allreduce_or_hang
model = network.build().to(device)
optimizer = network.optimizer(model, 0.05)
loader = DataLoader(network.train_dataset(), network.BATCH)
job = gradmesh.attach(model, optimizer)
for _ in job.epochs(network.EPOCHS):
    for step in job.steps(loader):
        for inputs, labels in step:
            nn.functional.cross_entropy(model(inputs.to(device)), labels.to(device)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.2)
        optimizer.step()
        optimizer.zero_grad()
