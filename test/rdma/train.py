"""Trains through the loss of the RDMA device, and prints the distance from a plain loop over the same batches."""

import copy
import time
from pathlib import Path

import torch

import gradmesh

BATCH_SIZE = 4
CUT_STEP = 4

torch.manual_seed(0)
data = torch.randn(10 * BATCH_SIZE, 256)
model = torch.nn.Linear(256, 256)
reference = copy.deepcopy(model)
reference_optimizer = torch.optim.SGD(reference.parameters(), 0.1, momentum=0.9)
for batch in data.split(BATCH_SIZE):
    reference(batch).square().mean().backward()
    reference_optimizer.step()
    reference_optimizer.zero_grad()

optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
job = gradmesh.attach(model, optimizer, check=False)
for _epoch in job.epochs(1):
    for step in job.steps(torch.utils.data.DataLoader(data, BATCH_SIZE)):
        for batch in step:
            if job.step == CUT_STEP:
                print("ready for the cut", flush=True)
                while Path("/sys/class/net/dummy0/operstate").read_text().strip() != "down":
                    time.sleep(0.2)
            model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
print("distance", (model.weight - reference.weight).abs().max().item())
