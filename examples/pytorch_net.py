"""A PyTorch module that gradmesh trains as it is. See docs/train/pytorch.md.

mesh train --model examples/pytorch_net.py:build --data digits --lr 0.003 --python python3
"""

import torch
from torch import nn


def build():
    return nn.Sequential(
        nn.Conv2d(1, 16, 5, stride=2),
        nn.BatchNorm2d(16),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Dropout(0.1),
        nn.Linear(16 * 6 * 6, 10),
    )


def optimizer(model, lr):
    """This function is optional. Without it, --optimizer chooses one of gradmesh's."""
    return torch.optim.AdamW(model.parameters(), lr=lr, weight_decay=0.05)
