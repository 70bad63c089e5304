"""lightning-hydra-template is no package. This has its traits: a folder named after the time, batch normalization and torchmetrics."""

import hydra
import lightning
import torch
import torchmetrics
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Classifier(lightning.LightningModule):
    def __init__(self, optimizer, batch_size):
        super().__init__()
        self.save_hyperparameters(logger=False)
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 3))
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=3)
        self.mean_loss = torchmetrics.MeanMetric()
        inputs = torch.randn(128, 8)
        self.data = TensorDataset(inputs, inputs[:, :3].argmax(1))

    def training_step(self, batch):
        scores = self.layers(batch[0])
        self.accuracy(scores, batch[1])
        self.log("train/acc", self.accuracy, on_step=False, on_epoch=True)
        return nn.functional.cross_entropy(scores, batch[1])

    def validation_step(self, batch):
        self.mean_loss(nn.functional.cross_entropy(self.layers(batch[0]), batch[1]))
        self.log("val/loss", self.mean_loss)

    def configure_optimizers(self):
        return self.hparams.optimizer(self.parameters())

    def train_dataloader(self):
        return DataLoader(self.data, self.hparams.batch_size // self.trainer.world_size, shuffle=True)

    def val_dataloader(self):
        return DataLoader(self.data, 32)


@hydra.main(version_base="1.3", config_path=".", config_name="train")
def main(config):
    lightning.seed_everything(0, workers=True)
    module = Classifier(hydra.utils.instantiate(config.optimizer), config.batch_size)
    trainer = hydra.utils.instantiate(config.trainer, _convert_="all")
    trainer.fit(module)
    accuracy = trainer.callback_metrics["train/acc"]
    trainer.validate(module, ckpt_path=trainer.checkpoint_callback.best_model_path)
    torch.save(module.state_dict() | {"accuracy": accuracy}, "weights.pt")


main()
