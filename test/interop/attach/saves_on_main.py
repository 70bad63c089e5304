"""Saves the outputs of a model on the main trainer at the end of each epoch. With --stock, it is a plain loop."""

import argparse
import json
import os
import signal
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import gradmesh

parser = argparse.ArgumentParser()
parser.add_argument("--stock", action="store_true")
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--break-after", type=int)
parser.add_argument("--die", help="where the main trainer dies, as in 'before 2', 'after 2' or 'in 2'")
parser.add_argument("--marker", type=Path, help="a file that shows that it has died")
args = parser.parse_args()

torch.manual_seed(0)
loader = DataLoader(torch.randn(16, 2), batch_size=4)
model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
job = None if args.stock else gradmesh.attach(model, optimizer)


def die_once(place):
    if place == args.die and job.is_main and not args.marker.exists():
        args.marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


for epoch in job.epochs(args.epochs) if job else range(args.epochs):
    for step in job.steps(loader) if job else ([batch] for batch in loader):
        for batch in step:
            die_once(f"in {epoch}")
            (model(batch) - batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        outputs = model(torch.eye(2)).flatten().tolist()
    if job is None or job.is_main:
        die_once(f"before {epoch}")
        Path(f"epoch-{epoch}.json").write_text(json.dumps(outputs))
        die_once(f"after {epoch}")
    if epoch == args.break_after:
        break
