"""A model of many parameters and little computation. Under torchrun, the script takes DiLoCo's outer step itself.

Usage: train.py MILLIONS ROUNDS
"""

import os
import sys
import time

import torch
from torch import distributed

LOCAL_STEPS = 3
millions, rounds = map(int, sys.argv[1:])
torch.manual_seed(0)
model = torch.nn.ModuleList(torch.nn.Linear(1000, 5000, bias=False) for _ in range(millions // 5))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
data = torch.randn(2 * LOCAL_STEPS * rounds, 1000)


def take_step(number, batches):
    for batch in batches:
        sum(layer(batch).square().mean() for layer in model).backward()
    optimizer.step()
    optimizer.zero_grad()
    if number % LOCAL_STEPS == 1:
        print("round at", time.time(), flush=True)


def train_with_gloo():
    distributed.init_process_group("gloo")
    pairs = [(parameter.detach().clone(), parameter.detach()) for parameter in model.parameters()]
    outer = torch.optim.SGD([anchor for anchor, _ in pairs], 0.7, momentum=0.9, nesterov=True)
    for number, sample in enumerate(data[distributed.get_rank() :: 2]):
        take_step(number, [sample[None]])
        if (number + 1) % LOCAL_STEPS == 0:
            for anchor, parameter in pairs:
                anchor.grad = (anchor - parameter).div_(2)
                distributed.all_reduce(anchor.grad)
            outer.step()
            for anchor, parameter in pairs:
                parameter.copy_(anchor)
    distributed.destroy_process_group()


def train_on_mesh():
    import gradmesh

    job = gradmesh.attach(model, optimizer)
    for _ in job.epochs(1):
        for number, step in enumerate(job.steps(torch.utils.data.DataLoader(data, 2))):
            take_step(number, step)


if "WITH_GLOO" in os.environ:
    train_with_gloo()
else:
    train_on_mesh()
