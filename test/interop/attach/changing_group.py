"""Trains on a stream, saves a large file after each step, and notes each sample that it computes. With --stock it is an ordinary loop."""

import argparse
import os

import torch
from pace import pace, write_values
from torch.utils.data import DataLoader, IterableDataset

import gradmesh

parser = argparse.ArgumentParser()
parser.add_argument("--slow-while")
parser.add_argument("--notes")
parser.add_argument("--stock", action="store_true")
args = parser.parse_args()


class Stream(IterableDataset):
    def __len__(self):
        return 12 * 200

    def __iter__(self):
        return iter(range(len(self)))


torch.manual_seed(0)
loader = DataLoader(Stream(), batch_size=12)
data = torch.randn(len(loader.dataset), 5)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.001, momentum=0.5)


def backward(ids):
    torch.nn.functional.mse_loss(model(data[ids, 1:]), data[ids, :1]).backward()


if args.stock:
    for ids in loader:
        backward(ids)
        optimizer.step()
        optimizer.zero_grad()
    write_values("output", model)
else:
    job = gradmesh.attach(model, optimizer, check=False)
    passes = 0
    for _ in job.epochs(1):
        for step in job.steps(loader):
            for ids in step:
                with open(args.notes, "a") as notes:
                    notes.write(f"{[os.getpid(), *([] if step.is_trial else ids.tolist())]}\n")
                pace(args.slow_while)
                backward(ids)
                passes += 1
            assert passes > 0, "a joiner has run the inner loop before its first update"
            optimizer.step()
            optimizer.zero_grad()
            if job.is_main and os.path.exists(args.slow_while):
                torch.save(torch.full((300_000,), float(job.step)), os.path.join(job.output_dir, "large.pt"))
    write_values(job.output_dir, model)
