"""A program for Lightning, which runs as a module and prints its last validation loss."""

import pytorch_lightning as lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Classifier(lightning.LightningModule):
    def __init__(self, lr):
        super().__init__()
        self.save_hyperparameters()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))

    def training_step(self, batch, _index):
        loss = nn.functional.cross_entropy(self.layers(batch[0]), batch[1])
        self.log("train_loss", loss)
        return loss

    def validation_step(self, batch, _index):
        self.log("val_loss", nn.functional.cross_entropy(self.layers(batch[0]), batch[1]))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), self.hparams.lr)


lightning.seed_everything(0)
inputs = torch.randn(56, 4)
training, held_out = (TensorDataset(part, (part[:, 0] > 0).long()) for part in inputs.split(40))
trainer = lightning.Trainer(max_epochs=3)
# A comparison would shuffle with its own seed, and end at another loss than this script alone.
trainer.fit(Classifier(0.01), DataLoader(training, 8), DataLoader(held_out, 8))
print(f"\n{trainer.callback_metrics['val_loss'].item()}")
