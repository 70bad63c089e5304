"""Trains a linear classifier with Lightning, and logs the validation loss of the job's model and of its last checkpoint."""

import pytorch_lightning as lightning
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import gradmesh.lightning

torch.manual_seed(0)
inputs = torch.randn(400, 4)
labels = (inputs[:, 0] > 0).long()


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.linear = torch.nn.Linear(4, 2)

    def training_step(self, batch, _index):
        return cross_entropy(self.linear(batch[0]), batch[1])

    def validation_step(self, batch, _index):
        self.log("eval_loss", cross_entropy(self.linear(batch[0]), batch[1]))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.05)


model, strategy = Classifier(), gradmesh.lightning.Strategy()
trainer = lightning.Trainer(max_epochs=3, strategy=strategy, enable_progress_bar=False, logger=False)
trainer.fit(model, DataLoader(TensorDataset(inputs[:320], labels[:320]), 16), DataLoader(TensorDataset(inputs[320:], labels[320:]), 80))
saved = Classifier.load_from_checkpoint(trainer.checkpoint_callback.best_model_path)
strategy.job.log(
    {name: cross_entropy(own.linear(inputs[320:]), labels[320:]) for name, own in (("final_loss", model), ("saved_loss", saved))}
)
