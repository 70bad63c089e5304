import torch
from layers import Counted
from torch import nn
from torch.utils.data import TensorDataset


def build():
    model = nn.Sequential(nn.Linear(8, 16), Counted(16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 16), nn.Linear(16, 3))
    model[5].weight = model[3].weight
    model[0].bias.requires_grad = False
    return model


def loss(output, target):
    return nn.functional.cross_entropy(output, target) + 0.01 * output.square().mean()


def dataset(count, seed):
    x = torch.randn(count, 8, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, x[:, :3].argmax(1))


train_dataset = dataset(256, 0)
test_dataset = dataset(40, 1)
