"""Trains on four of the five batches of each epoch. Its validation loss is lowest after the second one. With --stock it is a plain loop."""

import argparse
import copy
import os
import signal

import torch
from pace import write_values
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gradmesh

parser = argparse.ArgumentParser()
parser.add_argument("--stock", action="store_true")
parser.add_argument("--last-epoch", type=int)
parser.add_argument("--others-stop-at", type=int, help="the step after which only the trainers other than the main one stop")
parser.add_argument("--whole-epochs", action="store_true")
parser.add_argument("--crash-once", help="a file that records that the main trainer has been killed")
args = parser.parse_args()

torch.manual_seed(4)
model = nn.Sequential(*(nn.Sequential(nn.Linear(4, 4), nn.Tanh()) for _ in range(4)))
optimizer = torch.optim.SGD(model.parameters(), 0.2, momentum=0.5)
inputs = torch.randn(40, 4)
loader = DataLoader(TensorDataset(inputs, inputs.flip(1).tanh()), batch_size=8)
test_loader = DataLoader(loader.dataset, batch_size=7)


def errors(batch):
    return (model(batch[0]) - batch[1]).square().sum(1)


def score_of(sums, epoch):
    return sum(sums) / len(inputs) + 10 * abs(epoch - 1)


if args.stock:
    best, steps = None, 0
    for epoch in range(8):
        for batch in list(loader)[:4]:
            if steps != args.others_stop_at:
                errors(batch).mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                steps += 1
        score = score_of([errors(batch).sum().item() for batch in test_loader], epoch)
        if best is None or score < best[0]:
            best = score, copy.deepcopy(model)
    write_values("output", best[1] if args.others_stop_at is None else model)
    with open("score", "w") as file:
        file.write(str(best[0]))
else:
    job = gradmesh.attach(model, optimizer)
    for epoch in job.epochs(8):
        for step in job.steps(loader):
            if step.index == 4 and not args.whole_epochs:
                break
            for batch in step:
                errors(batch).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if job.step == args.others_stop_at and not job.is_main:
                job.stop()
            if job.step == 10 and job.is_main and args.crash_once and not os.path.exists(args.crash_once):
                open(args.crash_once, "x").close()
                os.kill(os.getppid(), signal.SIGKILL)
        with torch.no_grad():
            job.score(score_of(job.evaluate(lambda batch: errors(batch).sum().item(), test_loader), epoch), "val_loss")
        if epoch == args.last_epoch:
            break
    write_values(job.output_dir, model)
