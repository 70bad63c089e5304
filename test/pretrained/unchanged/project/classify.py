"""A project for LightningCLI."""

from pathlib import Path

import torch
from pytorch_lightning import LightningDataModule, LightningModule
from pytorch_lightning.cli import LightningCLI
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split


class Points(LightningDataModule):
    def __init__(self, batch_size: int = 12):
        super().__init__()
        self.batch_size = batch_size
        self.path = Path(".cache/points.pt")

    def prepare_data(self):
        self.path.parent.mkdir(exist_ok=True)
        torch.save(torch.randn(270, 32, generator=torch.Generator().manual_seed(0)), self.path)

    def setup(self, stage):
        points = torch.load(self.path)
        self.training, self.validation = random_split(TensorDataset(points, points[:, :3].argmax(1)), [230, 40])

    def train_dataloader(self):
        return DataLoader(self.training, self.batch_size, shuffle=True)

    def val_dataloader(self):
        return DataLoader(self.validation, self.batch_size)


class Classifier(LightningModule):
    def __init__(self, width: int = 256):
        super().__init__()
        self.save_hyperparameters()
        self.layers = nn.Sequential(nn.Linear(32, width), nn.Tanh(), nn.Linear(width, 3))

    def training_step(self, batch):
        return nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def validation_step(self, batch):
        self.log("error", self.training_step(batch))


if __name__ == "__main__":
    LightningCLI(Classifier, Points)
