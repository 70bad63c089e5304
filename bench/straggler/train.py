"""Trains a perceptron on Fashion-MNIST with Lightning and early stopping. The host that is named `slow` sleeps far longer than the others.

usage: train.py DATA_FOLDER SEED [--trace]
"""

import gzip
import json
import socket
import sys
import time

import pytorch_lightning as lightning
import torch
from pytorch_lightning.callbacks import EarlyStopping, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

BATCH, TRAINING_IMAGES = 1800, 54_000
IS_SLOW = socket.gethostname() == "slow"
# Every host waits as if for a GPU, so that three of them fit on two cores. Loading and computing add to that.
SECONDS_PER_SAMPLE = 900e-6 if IS_SLOW else 20e-6


def read(name: str, header: int) -> torch.Tensor:
    with gzip.open(f"{sys.argv[1]}/{name}-ubyte.gz") as file:
        return torch.frombuffer(bytearray(file.read()), dtype=torch.uint8)[header:]


def split(prefix: str) -> tuple[torch.Tensor, torch.Tensor]:
    return read(f"{prefix}-images-idx3", 16).view(-1, 784), read(f"{prefix}-labels-idx1", 8).long()


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
        # With --trace, the fast hosts' steps raise the first, and the slow host's the second. Gossip merges them like all other parameters,
        # so they show whose updates the model consists of. A synchronous job would exclude a host whose gradient differs like this.
        self.tracers = nn.Parameter(torch.zeros(2))

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return self.layers(images / 255 - 0.3)

    def accuracy(self, images: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        return (self(images).argmax(1) == labels).float().mean()

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        images, labels = batch
        time.sleep(SECONDS_PER_SAMPLE * len(images))
        tracer = self.tracers[int(IS_SLOW and "--trace" in sys.argv)]
        return nn.functional.cross_entropy(self(images), labels) - (tracer - tracer.detach())

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        self.log("val_accuracy", self.accuracy(*batch))

    def configure_optimizers(self) -> tuple[list, list]:
        optimizer = torch.optim.Adam(self.parameters(), 0.01)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)]


lightning.seed_everything(int(sys.argv[2]))
images, labels = split("train")
training = DataLoader(TensorDataset(images[:TRAINING_IMAGES], labels[:TRAINING_IMAGES]), BATCH, shuffle=True)
validation = DataLoader(TensorDataset(images[TRAINING_IMAGES:], labels[TRAINING_IMAGES:]), 2000)
best = ModelCheckpoint(monitor="val_accuracy", mode="max")
stopping = EarlyStopping("val_accuracy", min_delta=0.003, patience=2, mode="max")
trainer = lightning.Trainer(max_epochs=30, callbacks=[best, stopping], logger=False, enable_progress_bar=False, num_sanity_val_steps=0)
trainer.fit(Classifier(), training, validation)

model = Classifier.load_from_checkpoint(best.best_model_path)
result = {"accuracy": model.accuracy(*split("t10k")).item(), "slowShare": (model.tracers[1] / model.tracers.sum()).item()}
print("result", json.dumps(result))
