"""Fits a small network. With --reference, plain PyTorch computes what two workers would reach with that strategy."""

import argparse
import copy
import pathlib

import torch
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.03)
parser.add_argument("--epochs", type=int, default=4)
parser.add_argument("--stop-after", type=int)
parser.add_argument("--reference", choices=["allreduce", "diloco"])
args = parser.parse_args()
BATCH, ROUND_STEPS, OUTER_RATE, OUTER_MOMENTUM = 16, 4, 0.7, 0.5

torch.manual_seed(0)
inputs = torch.randn(160, 4)
targets = (inputs[:, :1] * 2 - inputs[:, 1:2]).tanh()
loader = DataLoader(TensorDataset(inputs[:96], targets[:96]), BATCH)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))


def error():
    with torch.no_grad():
        return mse_loss(model(inputs[96:]), targets[96:]).item()


def optimizer_of(module):
    optimizer = torch.optim.AdamW(module.parameters(), args.lr)
    # It fails if a trainer takes more steps than the script has planned.
    return optimizer, torch.optim.lr_scheduler.OneCycleLR(optimizer, args.lr, total_steps=args.epochs * len(loader))


def update(optimizer, scheduler):
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()


def reference():
    is_local = args.reference == "diloco"
    workers = [copy.deepcopy(model), copy.deepcopy(model)] if is_local else [model]
    optimizers = [optimizer_of(worker) for worker in workers]
    outer = torch.optim.SGD(model.parameters(), OUTER_RATE, momentum=OUTER_MOMENTUM, nesterov=True)
    for step, (x, y) in enumerate([*loader] * (args.stop_after or args.epochs), 1):
        for worker, own, *part in zip(workers, optimizers, x.chunk(len(workers)), y.chunk(len(workers)), strict=True):
            mse_loss(worker(part[0]), part[1]).backward()
            update(*own)
        if is_local and step % ROUND_STEPS == 0:
            for parameter, *local in zip(model.parameters(), *(worker.parameters() for worker in workers), strict=True):
                parameter.grad = (parameter - sum(local) / len(local)).detach()
            outer.step()
            for worker in workers:
                worker.load_state_dict(model.state_dict())
    print(error())


def train():
    import gradmesh

    optimizer, scheduler = optimizer_of(model)
    job = gradmesh.attach(model, optimizer, scheduler)
    for epoch in job.epochs(args.epochs):
        for step in job.steps(loader):
            for x, y in step:
                mse_loss(model(x), y).backward()
            update(optimizer, scheduler)
        job.score(-error(), "fit", higher_is_better=True)
        if epoch + 1 == args.stop_after:
            break
    job.log({"error": error()})
    pathlib.Path("notes.txt").write_text(pathlib.Path("notes.txt").read_text() + "trained")


if args.reference:
    reference()
else:
    train()
