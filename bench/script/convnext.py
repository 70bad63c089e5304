"""Trains a narrow ConvNeXt with Lightning, and validates it with torchmetrics."""

import sys
from typing import Any

import pytorch_lightning as lightning
import torch
from timm.models import ConvNeXt
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.classification import MulticlassAccuracy

from clock import RANKS, mark

STEPS = int(sys.argv[1])
BATCH = 16
CLASSES = 10


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.network = ConvNeXt(dims=(8, 16, 32, 64), num_classes=CLASSES)
        self.accuracy = MulticlassAccuracy(CLASSES)

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        loss = cross_entropy(self.network(batch[0]), batch[1])
        self.log("loss", loss)
        return loss

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        self.accuracy.update(self.network(batch[0]), batch[1])
        self.log("accuracy", self.accuracy)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters())


class Clock(lightning.Callback):
    def on_train_batch_end(self, *_: Any) -> None:
        mark("step")

    def on_validation_end(self, *_: Any) -> None:
        mark("validation")


def images(count: int) -> TensorDataset:
    return TensorDataset(torch.rand(count, 3, 32, 32), torch.randint(CLASSES, (count,)))


lightning.seed_everything(0)
trainer = lightning.Trainer(
    accelerator="cpu",
    num_nodes=RANKS,
    strategy="ddp" if RANKS > 1 else "auto",
    max_epochs=1,
    num_sanity_val_steps=0,
    callbacks=[Clock()],
)
trainer.fit(Classifier(), DataLoader(images(STEPS * BATCH), BATCH // RANKS, shuffle=True), DataLoader(images(1024), BATCH))
