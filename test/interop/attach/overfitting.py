"""A model's file whose test labels are the opposite of its training labels, so that its first epoch is the best."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

INPUTS = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))


def build():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))


def train_dataset():
    return TensorDataset(INPUTS, (INPUTS[:, 0] > 0).long())


def test_dataset():
    return TensorDataset(INPUTS, (INPUTS[:, 0] <= 0).long())
