"""An attached script with a shuffled loader, AdamW, a scheduler and dropout. An epoch has 12 steps."""

import os
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gradmesh

torch.manual_seed(3)
features = torch.rand(93, 6)
loader = DataLoader(TensorDataset(features, features[:, :3].argmax(1)), batch_size=8, shuffle=True)
model = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Dropout(0.25), nn.Linear(16, 3))
optimizer = torch.optim.AdamW(model.parameters(), 0.02, eps=1e-4)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 3 * len(loader))

job = gradmesh.attach(model, optimizer, scheduler)
for _ in job.epochs(3):
    for step in job.steps(loader):
        for inputs, labels in step:
            time.sleep(float(os.environ.get("STEP_SECONDS", 0)))
            nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
