"""The model and the data of the scripts in this folder. As a program, it prints how far saved weights are from those of a plain loop."""

import sys

import torch
from torch import nn


def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 3))


def batch(step):
    inputs = torch.randn(12, 8, generator=torch.Generator().manual_seed(step))
    return inputs, inputs[:, :3].argmax(1)


if __name__ == "__main__":
    saved = torch.load(sys.argv[1], map_location="cpu")
    model = build()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for step in range(int(sys.argv[2])):
        inputs, labels = batch(step)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    print(max((saved["model"][name] - value).abs().max().item() for name, value in model.state_dict().items()))
