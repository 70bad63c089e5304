"""Trains a Lightning module whose loss depends on Lightning's counters. With --stock it runs without gradmesh, as the reference."""

import argparse
import os

import pytorch_lightning as pl
import torch
from pace import pace
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gradmesh.lightning

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--slow-while")
parser.add_argument("--stock", action="store_true")
args = parser.parse_args()


class Regression(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))

    def training_step(self, batch, _index):
        pace(args.slow_while)
        loss = nn.functional.mse_loss(self.layers(batch[0]), batch[1]) * (1 + self.current_epoch % 2 + self.global_step % 3)
        self.log("loss", loss, on_epoch=True)
        return loss

    def validation_step(self, batch, _index):
        self.log("validation", nn.functional.mse_loss(self.layers(batch[0]), batch[1]))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.01, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.9, patience=0, threshold=0.9)
        return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "validation"}


torch.manual_seed(0)
inputs = torch.randn(57, 4)
loader = DataLoader(TensorDataset(inputs, inputs.sum(1, keepdim=True).sin()), batch_size=8)
module = Regression()
strategy = "auto" if args.stock else gradmesh.lightning.Strategy()
quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}
trainer = pl.Trainer(strategy=strategy, max_epochs=args.epochs, gradient_clip_val=1, **quiet)
trainer.fit(module, loader, loader)

output = "output" if args.stock else strategy.job.output_dir
os.makedirs(output, exist_ok=True)
with open(os.path.join(output, "values.json"), "w") as file:
    print([trainer.global_step, *torch.cat([p.detach().flatten() for p in module.parameters()]).tolist()], file=file)
