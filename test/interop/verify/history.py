"""Opens its table of results anew whenever it starts."""

import os

import torch
from common import WRONG, setup
from torch.nn.functional import cross_entropy

import gradmesh

model, optimizer, loader = setup()
if WRONG or not os.path.exists("history.csv"):
    with open("history.csv", "w") as file:
        file.write("epoch,validation_loss\n")
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(20):
    for step in job.steps(loader):
        for x, y in step:
            cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        inputs, labels = loader.dataset[:100]
        loss = cross_entropy(model(inputs), labels).item()
    if job.is_main:
        with open("history.csv", "a") as file:
            file.write(f"{epoch},{loss}\n")
