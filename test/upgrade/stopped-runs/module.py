"""A model's file with its own dataset, which the job shuffles, and its own optimizer. An epoch has 12 steps of 8 samples."""

import os
import time

import torch
from torch import nn
from torch.utils.data import TensorDataset


def build() -> nn.Module:
    model = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 3))
    model.register_forward_hook(lambda *_: time.sleep(float(os.environ.get("STEP_SECONDS", 0))))
    return model


def train_dataset() -> TensorDataset:
    features = torch.rand(93, 6, generator=torch.Generator().manual_seed(3))
    return TensorDataset(features, features[:, :3].argmax(1))


def optimizer(model: nn.Module, lr: float) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr, eps=1e-4)
