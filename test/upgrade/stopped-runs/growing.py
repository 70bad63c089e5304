"""A script for --ranks 2 whose state grows, and which reads its own files at the end. An epoch has 12 steps."""

import json
import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gradmesh


class History:
    def __init__(self) -> None:
        self.biases: list[torch.Tensor] = []

    def state_dict(self) -> dict:
        return {"biases": self.biases}

    def load_state_dict(self, state: dict) -> None:
        self.biases = list(state["biases"])


torch.manual_seed(3)
features = torch.rand(96, 6)
loader = DataLoader(TensorDataset(features, features[:, :3].argmax(1)), batch_size=4, shuffle=True)
model = nn.Sequential(nn.Linear(6, 16, bias=False), nn.BatchNorm1d(16), nn.Tanh(), nn.Dropout(0.25), nn.Linear(16, 3))
optimizer = torch.optim.AdamW(model.parameters(), 0.02, eps=1e-4)
history = History()

job = gradmesh.attach(model, optimizer, history)
for epoch in job.epochs(3):
    # The optimizer has no state for this layer until the second epoch.
    model[0].requires_grad_(epoch > 0)
    for step in job.steps(loader):
        for inputs, labels in step:
            time.sleep(float(os.environ.get("STEP_SECONDS", 0)) / 2)
            nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
        optimizer.zero_grad()
        history.biases.append(model[-1].bias.detach().clone())
    if job.is_main:
        torch.save(model[0].weight.detach().clone(), f"weight-{epoch}.pt")
        torch.save(model[1].running_var.clone(), Path(job.output_dir, f"variance-{epoch}.pt"))

if job.is_main:
    files = [*sorted(Path().glob("weight-*.pt")), *sorted(Path(job.output_dir).glob("variance-*.pt"))]
    tensors = [*history.biases, *map(torch.load, files)]
    Path("summary.json").write_text(json.dumps(torch.cat([tensor.flatten() for tensor in tensors]).tolist()))
