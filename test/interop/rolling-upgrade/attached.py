"""Writes files after each epoch, and reads them at the end. It crawls in the epochs that the test has not allowed yet."""

import json
import time
from pathlib import Path

import torch
from common import EPOCHS, is_allowed, save_epoch, summarize

import gradmesh

torch.manual_seed(0)
inputs = torch.randn(900, 4)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(inputs, inputs.sum(1, keepdim=True)), 6)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.0001, momentum=0.9)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(EPOCHS):
    for step in job.steps(loader):
        for x, y in step:
            if not is_allowed(epoch):
                time.sleep(1)
            torch.nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    if job.is_main:
        save_epoch(epoch, model)
        print("saved epoch", epoch)
Path("weights.json").write_text(json.dumps(summarize()))
