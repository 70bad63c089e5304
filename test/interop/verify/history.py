"""Opens its files anew whenever it starts. A job keeps the rows of the table, but not the records of the binary file."""

import os
import pickle

import torch
from common import WRONG, setup
from torch.nn.functional import cross_entropy

import gradmesh

model, optimizer, loader = setup()
with open("history.csv", "w") as file:
    file.write("epoch,validation_loss\n")
if WRONG or not os.path.exists("epochs.pkl"):
    with open("epochs.pkl", "wb") as file:
        pickle.dump("epoch", file)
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
        with open("epochs.pkl", "ab") as file:
            pickle.dump(epoch, file)
