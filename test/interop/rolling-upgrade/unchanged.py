"""An unchanged Lightning program with the files of attached.py. It crawls in the epochs that the test has not allowed yet."""

import json
import time
from pathlib import Path

import pytorch_lightning as pl
import torch
from common import EPOCHS, is_allowed, save_epoch, summarize


class Regression(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        if not is_allowed(self.current_epoch):
            time.sleep(1)
        return torch.nn.functional.mse_loss(self.layer(batch), batch.sum(1, keepdim=True))

    def on_train_epoch_end(self):
        if self.trainer.is_global_zero:
            save_epoch(self.current_epoch, self.layer)
            print("saved epoch", self.current_epoch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.0001, momentum=0.9)


torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.randn(900, 4), 6)
pl.Trainer(max_epochs=EPOCHS, logger=False, enable_progress_bar=False).fit(Regression(), loader)
Path("weights.json").write_text(json.dumps(summarize()))
