"""What the scripts of this folder share. With the argument `wrong`, each of them makes one mistake of the kind that a port can have."""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

WRONG = "wrong" in sys.argv


class State:
    """Attributes that can be attached."""

    def __init__(self, **values):
        vars(self).update(values)

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


def setup(dropout=0.0):
    """Returns a classifier, its optimizer, and a loader with far more steps than a verification takes."""
    torch.manual_seed(0)
    inputs = torch.randn(800, 6)
    labels = (inputs @ torch.randn(6, 3)).argmax(1)
    model = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Dropout(dropout), nn.Linear(16, 3))
    return model, torch.optim.AdamW(model.parameters(), lr=0.01), DataLoader(TensorDataset(inputs, labels), batch_size=16, shuffle=True)
