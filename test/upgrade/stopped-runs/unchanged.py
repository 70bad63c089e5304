"""An unchanged Lightning program, whose loss depends on a counter in its module. An epoch has 12 steps."""

import os
import time

import pytorch_lightning as pl
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Classifier(pl.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 3))
        self.finished_epochs = 0

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        time.sleep(float(os.environ.get("STEP_SECONDS", 0)))
        inputs, labels = batch
        loss = nn.functional.cross_entropy(self.layers(inputs), labels, label_smoothing=0.1 * self.finished_epochs)
        self.log("loss", loss, on_epoch=True)
        return loss

    def on_train_epoch_end(self) -> None:
        self.finished_epochs += 1

    def configure_optimizers(self) -> tuple[list, list]:
        optimizer = torch.optim.AdamW(self.parameters(), 0.02, eps=1e-4)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]


torch.manual_seed(3)
features = torch.rand(93, 6)
loader = DataLoader(TensorDataset(features, features[:, :3].argmax(1)), batch_size=8, shuffle=True)
trainer = pl.Trainer(max_epochs=3, logger=pl.loggers.CSVLogger("."), enable_progress_bar=False)
trainer.fit(Classifier(), loader)
