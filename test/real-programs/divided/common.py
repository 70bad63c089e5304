"""The data of these programs, and the line by which their weights are compared."""

import torch

torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
POINTS = torch.randn(96, 8)
LABELS = (POINTS[:, 0] * POINTS[:, 1] > 0).long()


def network(inputs=8, outputs=2):
    return torch.nn.Sequential(torch.nn.Linear(inputs, 32), torch.nn.Tanh(), torch.nn.Linear(32, outputs))


def show(*modules):
    print("weights", [value for module in modules for weight in module.parameters() for value in weight.flatten()[:20].tolist()])
