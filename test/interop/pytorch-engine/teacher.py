"""A student with a moving average and two heads, one of them rarely used. As a script, it compares a trained model with a plain loop."""

import copy
import json
import sys

import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional as F


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.student, self.rare, self.never = nn.Linear(4, 3), nn.Linear(4, 3), nn.Linear(4, 3)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def forward(self, x):
        if not self.training:
            return self.teacher(x)
        with torch.no_grad():
            for average, value in zip(self.teacher.parameters(), self.student.parameters(), strict=True):
                average.lerp_(value, 0.3)
        is_rare = x[:, :1] > 5
        return self.student(x) + (self.rare(x) * is_rare if is_rare.any() else 0)


build = Net
x = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
# Only one trainer sees this sample, in the second step of each epoch.
x[14, 0] = 6
y = x[:, :3].argmax(1)
train_dataset = test_dataset = torch.utils.data.TensorDataset(x, y)
sampler = range(23, -1, -1)


def loss(output, target):
    return F.cross_entropy(output, target, reduction="sum")


def optimizer(model, lr):
    return torch.optim.AdamW(model.parameters(), lr, eps=0.1, weight_decay=0.1)


def scheduler(optimizer):
    return torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=6, pct_start=0.5)


def compute_metrics(prediction):
    return {"errors": (prediction.predictions.argmax(1) != prediction.label_ids).sum()}


if __name__ == "__main__":
    torch.manual_seed(1)
    model, trained, rates = build(), build(), []
    adam = optimizer(model, 0.05)
    cycle = scheduler(adam)
    for ids in torch.tensor(sampler).repeat(2).split(8):
        adam.zero_grad()
        loss(model(x[ids]), y[ids]).backward()
        rates += cycle.get_last_lr()
        adam.step()
        cycle.step()
    trained.load_state_dict(load_file(sys.argv[1]))
    difference = max((a - b).abs().max().item() for a, b in zip(model.parameters(), trained.parameters(), strict=True))
    print(json.dumps({"rates": rates, "difference": difference, "errors": (model.eval()(x).argmax(1) != y).sum().item()}))
