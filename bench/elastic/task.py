"""The model and the data that all ports share, and the instruments that measure them without relying on any system's own records."""

import json
import math
import os
import socket
import sys
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

# `TaskSettings` of states.ts.
_SETTINGS = json.loads(os.environ["ELASTIC_TASK"])
_SAMPLES: int = _SETTINGS["samples"]
_FEATURES = 32
_CLASSES = 10
_BLOCKS = 12
_HOST = socket.gethostname()
# A host's name ends with its number.
_SAMPLE_SECONDS: float = _SETTINGS["sampleMs"] / 1000 * (_SETTINGS["slowdown"] if _HOST.endswith(str(_SETTINGS["nodes"])) else 1)

BATCH_SIZE: int = _SETTINGS["batchSize"]
NODES: int = _SETTINGS["nodes"]
SHARED_FOLDER = Path(_SETTINGS["sharedFolder"])
# The benchmark ends a run long before this.
EPOCHS = 10_000
BUCKET_MEGABYTES: float = _SETTINGS["bucketMegabytes"]
# A port that restarts from checkpoints writes one about every second, or after every step if those take longer.
CHECKPOINT_EVERY = math.ceil(NODES / _SETTINGS["stepSeconds"])
# A collective operation must be able to wait for the slowest node, and for one that is loading the state.
TIMEOUT = timedelta(seconds=5 + _SETTINGS["stateSeconds"] + _SETTINGS["stepSeconds"] * _SETTINGS["slowdown"] / NODES)

_has_computed = False


def dataset() -> TensorDataset:
    """Returns random inputs with the labels of a random linear model. The first feature is the sample's index."""
    generator = torch.Generator().manual_seed(0)
    features = torch.randn(_SAMPLES, _FEATURES, generator=generator)
    scores = features @ torch.randn(_FEATURES, _CLASSES, generator=generator) + torch.randn(_SAMPLES, _CLASSES, generator=generator)
    if _SETTINGS.get("startsTogether"):
        _wait_for_all_nodes()
    return TensorDataset(torch.cat([torch.arange(_SAMPLES)[:, None], features], 1), scores.argmax(1))


def load_checkpoint(path: Path | str) -> tuple[dict[str, Any], dict[str, Any], int]:
    """Writing a checkpoint uses no link. Reading it takes the link's time, unless this host made that step and so could have a copy."""
    model_state, optimizer_state, step = torch.load(path)
    if not (SHARED_FOLDER / f"{_HOST}-{step}.done").exists():
        time.sleep(_SETTINGS["stateSeconds"])
    return model_state, optimizer_state, step


class _Block(torch.autograd.Function):
    """Takes a block's time on the device, and gives its ballast a dense gradient. The ballast has no effect on the output."""

    @staticmethod
    def forward(context: Any, x: Tensor, ballast: Tensor) -> Tensor:
        context.save_for_backward(ballast)
        # The first step is not measured, so it need not wait.
        context.seconds = len(x) * _SAMPLE_SECONDS / _BLOCKS if (SHARED_FOLDER / "started").exists() else 0
        time.sleep(context.seconds / 3)
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor]:
        end = time.monotonic() + 2 * context.seconds / 3
        of_ballast = context.saved_tensors[0] * (gradient.sum() / 100)
        time.sleep(max(0, end - time.monotonic()))
        return gradient, of_ballast


class Model(nn.Module):
    """A multilayer perceptron on a simulated device. `counts` holds the number of steps, and then how often each sample was applied."""

    def __init__(self) -> None:
        super().__init__()
        self.counts = nn.Parameter(torch.zeros(1 + _SAMPLES))
        with torch.random.fork_rng():
            torch.manual_seed(0)
            # The squares spread the exponents, so that coding them saves only as much as with the real gradients of bench/exponents.py.
            self.ballast = nn.ParameterList(torch.rand(1 + _SETTINGS["parameters"] // _BLOCKS).square() for _ in range(_BLOCKS))
            torch.manual_seed(0)
            self.layers = nn.Sequential(nn.Linear(_FEATURES, 64), nn.Tanh(), nn.Linear(64, _CLASSES))

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        global _has_computed
        _has_computed = True
        features = x[:, 1:]
        for ballast in self.ballast:
            features = _Block.apply(features, ballast)
        return self.layers(features), self.counts[1 + x[:, 0].long()]


def loss(output: tuple[Tensor, Tensor], labels: Tensor) -> Tensor:
    """The second term is zero, but it marks the batch's samples in the gradient."""
    logits, counts = output
    return nn.functional.cross_entropy(logits, labels) + (counts - counts.detach()).mean()


class SGD(torch.optim.SGD):
    """Counts the samples that reach the optimizer in a gradient, and shows the model to the benchmark after each step."""

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        parameters = self.param_groups[0]["params"]
        counts, marks = parameters[0], parameters[0].grad
        # Hivemind allocates the optimizer's state with a step on zeros.
        if marks.any():
            counts[0] += 1
            # A codec may leave small residuals for the samples of earlier steps.
            counts += (marks / marks[marks > marks.max() / 16].min()).round()
        marks.zero_()
        super().step()
        # A second moment makes the state as large as AdamW's.
        for ballast in parameters[1 : 1 + _BLOCKS]:
            if "second_moment" not in self.state[ballast]:
                self.state[ballast]["second_moment"] = ballast.square()
        # `mesh train` checks a script with a step on made-up gradients.
        if _has_computed:
            _publish(int(counts[0].round()), [counts, *parameters[1 + _BLOCKS :]])


def _publish(step: int, parameters: list[Tensor]) -> None:
    (SHARED_FOLDER / "started").touch()
    (SHARED_FOLDER / f"{_HOST}-{step}.done").touch()
    wanted = _SETTINGS.get("onlySteps")
    if wanted is not None and step not in wanted:
        return
    path = Path(_SETTINGS["statesFolder"]) / f"{_HOST if wanted is None else step}.state"
    partial = path.with_suffix(".partial")
    partial.write_bytes(nn.utils.parameters_to_vector(parameters).numpy().tobytes())
    partial.replace(path)
    if wanted is not None and step == max(wanted):
        sys.exit()


def _wait_for_all_nodes() -> None:
    """A replacement does not wait, because the first nodes' files remain."""
    (SHARED_FOLDER / f"{_HOST}.ready").touch()
    while len(list(SHARED_FOLDER.glob("*.ready"))) < NODES:
        time.sleep(0.005)
