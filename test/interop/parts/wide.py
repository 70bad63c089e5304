"""Two models for the dataset `digits`, of 20 and 137 million parameters."""

from torch import nn


def build(width=1536):
    blocks = [nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(8)]
    return nn.Sequential(nn.Flatten(), nn.Linear(784, width), *blocks, nn.Linear(width, 10))


def large():
    return build(4096)
