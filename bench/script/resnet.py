"""Trains torchvision's ResNet-18, which has batch normalization, with Lightning."""

import sys

import pytorch_lightning as lightning
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset
from torchvision.models import resnet18

from clock import RANKS, mark

STEPS = int(sys.argv[1])
BATCH = 64
CLASSES = 10
PIXELS = 64


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.network = resnet18(num_classes=CLASSES)

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        loss = cross_entropy(self.network(batch[0]), batch[1])
        self.log("loss", loss)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.01, momentum=0.9)


lightning.seed_everything(0)
images = TensorDataset(torch.rand(STEPS * BATCH, 3, PIXELS, PIXELS), torch.randint(CLASSES, (STEPS * BATCH,)))
clock = lightning.callbacks.LambdaCallback(on_train_batch_end=lambda *_: mark("step"))
trainer = lightning.Trainer(accelerator="cpu", num_nodes=RANKS, strategy="ddp" if RANKS > 1 else "auto", max_epochs=1, callbacks=[clock])
trainer.fit(Classifier(), DataLoader(images, BATCH // RANKS, shuffle=True))
