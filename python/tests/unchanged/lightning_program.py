"""The beginning of the scripts for Lightning. An epoch has 5 batches, and the last is short."""

import pytorch_lightning as lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
inputs = torch.randn(38, 4)
dataset = TensorDataset(inputs, (inputs[:, 0] > 0).long())


class Module(lightning.LightningModule):
    def __init__(self, layer=None):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), layer or nn.Tanh(), nn.Linear(8, 2))

    def loss(self, batch):
        return nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def training_step(self, batch, batch_idx):
        loss = self.loss(batch)
        self.log("loss", loss)
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("error", self.loss(batch))

    def test_step(self, batch, batch_idx):
        self.log("error", self.loss(batch))

    def predict_step(self, batch, batch_idx):
        return self.layers(batch[0])

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.2, momentum=0.5)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)]

    def train_dataloader(self):
        return DataLoader(dataset, 8, shuffle=True)

    def val_dataloader(self):
        return DataLoader(dataset, batch_size=13)

    test_dataloader = predict_dataloader = val_dataloader


def train(module=None, ckpt_path=None, **options):
    module = module or Module()
    trainer = lightning.Trainer(**dict(accelerator="cpu", max_epochs=3, logger=False, enable_progress_bar=False) | options)
    trainer.fit(module, ckpt_path=ckpt_path)
    torch.save([module.state_dict(), trainer.global_step, trainer.current_epoch], "result.pt")
    return trainer
