"""A model file. As a program, it prints the weights that plain loops give for it and for train.py."""

import json
import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

# The script's last batch of each epoch has one sample, so one replica has none.
SAMPLES, BATCH, EPOCHS = 25, 8, 15
FOLDER = Path(os.environ.get("TEST_FOLDER", ""))


class PacedTanh(nn.Tanh):
    def forward(self, inputs):
        if self.training and inputs.is_cuda and (FOLDER / "slow").exists():
            time.sleep(1)
        return super().forward(inputs)


def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 63), PacedTanh(), nn.Linear(63, 63), nn.Tanh(), nn.Linear(63, 3))


def train_dataset():
    inputs = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs, inputs[:, :3].argmax(1))


test_dataset = train_dataset


def optimizer(model, lr):
    return torch.optim.SGD(model.parameters(), lr, momentum=0.5)


def plain_loop(batch, epochs):
    model = build()
    updates = optimizer(model, 0.05)
    for _ in range(epochs):
        for inputs, labels in DataLoader(train_dataset(), batch):
            nn.functional.cross_entropy(model(inputs), labels).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.2)
            updates.step()
            updates.zero_grad()
    return {name: value.flatten().tolist() for name, value in model.state_dict().items()}


if __name__ == "__main__":
    print(json.dumps({"file": plain_loop(SAMPLES, 40), "script": plain_loop(BATCH, EPOCHS)}))
