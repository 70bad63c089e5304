import torch
from torch import nn
from torch.utils.data import TensorDataset


def build():
    return nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 3))


inputs = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
train_dataset = test_dataset = TensorDataset(inputs, inputs[:, :3].argmax(1))
