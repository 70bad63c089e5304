import json
import random
from pathlib import Path

import pytorch_lightning as lightning
import torch
import torchmetrics
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

lightning.seed_everything(0)
history = []


def sentence():
    """Short sentences are harder to tag than long ones."""
    words = torch.randint(1, 50, (random.choice([16, 18, 20, 22, 120]),))
    return words, words % 5 if len(words) > 100 else torch.randint(5, words.shape)


def collate(rows):
    words, tags = zip(*rows, strict=True)
    return pad_sequence(words, batch_first=True), pad_sequence(tags, batch_first=True, padding_value=-100)


class Tagger(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Embedding(50, 256), nn.Linear(256, 512), nn.GELU(), nn.Linear(512, 5))
        self.f1 = torchmetrics.F1Score("multiclass", num_classes=5, average="macro", ignore_index=-100)
        self.mean_loss = torchmetrics.MeanMetric()

    def training_step(self, batch):
        words, tags = batch
        scores, is_tagged = self.layers(words).transpose(1, 2), tags != -100
        loss = nn.functional.cross_entropy(scores, tags)
        self.f1(scores, tags)
        self.mean_loss(loss.item())
        self.log_dict({"loss": loss.item(), "perplexity": loss.exp(), "tokens": is_tagged.sum().float()})
        self.log("accuracy", (scores.argmax(1) == tags)[is_tagged].float().mean(), on_epoch=True)
        self.log_dict({"f1": self.f1, "mean_loss": self.mean_loss}, on_epoch=True)
        return loss

    def on_train_batch_end(self, *_):
        history.append({"step": self.global_step} | {name: value.item() for name, value in self.trainer.callback_metrics.items()})

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


model = Tagger()
trainer = lightning.Trainer(max_epochs=2, logger=False, enable_checkpointing=False, enable_progress_bar=False)
trainer.fit(model, DataLoader([sentence() for _ in range(256)], 32, collate_fn=collate))
torch.save(model.state_dict(), "weights.pt")
Path("logs.json").write_text(json.dumps({"log_history": history}))
