"""Models whose results do not depend on how a batch is divided. They train slowly while the test's folder has a file `slow`."""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import TensorDataset

FOLDER, NODE = Path(os.environ["GRADMESH_TEST_FOLDER"]), os.environ["GRADMESH_TEST_NODE"]
state = {"isInBackward": False}


def takes(name):
    """Whether this process is the one that removes a file."""
    try:
        (FOLDER / name).unlink()
    except FileNotFoundError:
        return False
    return True


def watched(collective):
    """Records a collective that starts during a backward pass. One process of the node that the test names dies inside such a one."""

    def run(*args, **kwargs):
        if state["isInBackward"]:
            (FOLDER / f"overlapped-{collective.__name__}").touch()
            if takes(f"die-{NODE}"):
                os._exit(1)
        return collective(*args, **kwargs)

    return run


dist.reduce, dist.all_reduce = watched(dist.reduce), watched(dist.all_reduce)


def before_first_layer(_gradient):
    state["isInBackward"] = True
    if (FOLDER / "slow").exists():
        time.sleep(0.5)
    state["isInBackward"] = False
    if takes("full"):
        raise torch.OutOfMemoryError("CUDA out of memory.")


class Paced(nn.Module):
    def __init__(self, has_mean):
        super().__init__()
        self.first, self.second, self.last = nn.Linear(8, 16), nn.Linear(16, 16), nn.Linear(16, 3)
        self.rare = nn.Linear(8, 3)
        # This average depends on the number of micro-batches.
        self.register_buffer("mean", torch.zeros(8) if has_mean else None)

    def forward(self, x):
        hidden = self.first(x).tanh()
        if self.training and self.mean is not None:
            self.mean.lerp_(x.mean(0), 0.1)
        if hidden.requires_grad:
            hidden.register_hook(before_first_layer)
        scores = self.last(self.second(hidden).tanh())
        if scores.dtype == torch.float16 and scores.requires_grad and (x == inputs[0]).all(1).any():
            scores.register_hook(lambda gradient: gradient * torch.inf)
        # In many steps, only some trainers use this layer.
        chosen = x[:, 7:] > -0.5
        return scores + self.rare(x) * chosen if chosen.any() else scores


def build():
    return Paced(True)


def without_mean():
    return Paced(False)


# The last batch of an epoch has one sample, so most trainers have none.
inputs = torch.randn(97, 8, generator=torch.Generator().manual_seed(0))
train_dataset = TensorDataset(inputs, inputs[:, :3].argmax(1))
