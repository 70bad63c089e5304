"""Trains a model with dropout, batch normalization and in-batch negatives. With --stock it uses DDP under torchrun, as the reference."""

import argparse
import itertools

import torch
from pace import pace, write_values
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gradmesh

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--dropout", type=float, default=0.3)
parser.add_argument("--slow-while")
parser.add_argument("--stock", action="store_true")
args = parser.parse_args()

torch.manual_seed(4)
model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Dropout(args.dropout), nn.Linear(8, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.02, momentum=0.5)
loader = DataLoader(TensorDataset(torch.randn(96, 4)), batch_size=6, shuffle=True)


def backward(module, inputs):
    nn.functional.cross_entropy(module(inputs) @ inputs.T, torch.arange(len(inputs))).backward()


if args.stock:
    torch.distributed.init_process_group("gloo")
    rank, ranks = torch.distributed.get_rank(), torch.distributed.get_world_size()
    parallel = nn.parallel.DistributedDataParallel(model)
    for _ in range(args.epochs):
        for (inputs,) in itertools.islice(loader, rank, None, ranks):
            backward(parallel, inputs)
            optimizer.step()
            optimizer.zero_grad()
    torch.distributed.destroy_process_group()
    output = "output" if rank == 0 else f"output-{rank}"
else:
    job = gradmesh.attach(model, optimizer)
    for _ in job.epochs(args.epochs):
        for step in job.steps(loader):
            for (inputs,) in step:
                backward(model, inputs)
            optimizer.step()
            optimizer.zero_grad()
            pace(args.slow_while)
    output = job.output_dir

write_values(output, model)
