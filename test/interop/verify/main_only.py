"""Steps its scheduler under job.is_main, together with a print."""

import torch
from common import WRONG, setup
from torch.nn.functional import cross_entropy

import gradmesh

model, optimizer, loader = setup()
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
job = gradmesh.attach(model, optimizer, scheduler)
for epoch in job.epochs(6):
    for step in job.steps(loader):
        for x, y in step:
            cross_entropy(model(x), y).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()
    if job.is_main:
        print("epoch", epoch)
    if job.is_main or not WRONG:
        scheduler.step()
