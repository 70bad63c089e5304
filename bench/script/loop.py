"""One training loop, which runs alone, with DistributedDataParallel under torchrun, or attached to a job.

usage: loop.py STEPS MODEL
"""

import os
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from clock import RANKS, mark

steps, name = int(sys.argv[1]), sys.argv[2]
torch.manual_seed(0)
if name == "gpt2":
    import transformers

    batch = 4
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_layer=6))
    tokens = torch.randint(50257, (steps * batch, 128))
    dataset = TensorDataset(tokens, tokens)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
else:
    from networks import build

    batch = 128
    shape, model = build(name)
    dataset = TensorDataset(torch.rand(steps * batch, *shape), torch.randint(10, (steps * batch,)))
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)


def backward(module, x, y):
    (module(x, labels=y).loss if name == "gpt2" else nn.functional.cross_entropy(module(x), y)).backward()


def update():
    optimizer.step()
    optimizer.zero_grad()
    mark("step")


def train_plainly(module, sampler):
    for x, y in DataLoader(dataset, batch // RANKS, sampler=sampler):
        backward(module, x, y)
        update()
    if sampler.rank == 0:
        torch.save([model.state_dict(), optimizer.state_dict()], "state.pt")


if os.environ["BENCHMARK_SYSTEM"] == "alone":
    train_plainly(model, DistributedSampler(dataset, num_replicas=1, rank=0))
elif os.environ["BENCHMARK_SYSTEM"] == "torchrun":
    torch.distributed.init_process_group("gloo")
    train_plainly(nn.parallel.DistributedDataParallel(model), DistributedSampler(dataset))
    torch.distributed.destroy_process_group()
else:
    import gradmesh

    job = gradmesh.attach(model, optimizer)
    for _ in job.epochs(1):
        for step in job.steps(DataLoader(dataset, batch, shuffle=True)):
            for x, y in step:
                backward(model, x, y)
            update()
