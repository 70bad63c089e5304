"""Keeps its results as research scripts do: in the next free runs/expN, in model.txt and in a table of all runs."""

import argparse
import itertools
import json
import os
import time
from pathlib import Path

import torch

import gradmesh

parser = argparse.ArgumentParser()
parser.add_argument("--pause", action="store_true", help="wait in the second epoch until ~/continue exists")
args = parser.parse_args()

target = json.loads(Path("config.json").read_text())["target"]
folder = next(path for number in itertools.count() if not (path := Path(f"runs/exp{number}")).exists())
folder.mkdir(parents=True, exist_ok=True)
model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(3):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(16, 1), 4)):
        for inputs in step:
            (model(inputs) - target).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    if epoch == 0 and job.is_main:
        torch.save(torch.arange(2_000_000), folder / "first.pt")
    if epoch == 1:
        print(f"an epoch later, first.pt has {os.path.getsize(folder / 'first.pt') // 10**6} MB")
        print(f"its last number is {torch.load(folder / 'first.pt')[-1]}")
        while args.pause and not (Path.home() / "continue").exists():
            time.sleep(0.05)

learned = f"{model.weight.item():.2f}"
for path in (folder / "weight.txt", Path("model.txt")):
    path.write_text(learned)
is_new = not os.path.exists("table.csv")
with open("table.csv", "a") as table:
    table.write("target,learned\n" * is_new + f"{target},{learned}\n")
if args.pause:
    torch.save(model.state_dict(), Path.home() / "far.pt")
