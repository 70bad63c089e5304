"""The beginning of the scripts whose loaders pad. An epoch has 6 batches of 16 samples, of which most are short."""

import os
import types

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

torch.manual_seed(0)


def samples_of(length_of, count=96):
    return [{"input_ids": torch.randint(1, 10, (length_of(index),)), "labels": index % 3} for index in range(count)]


samples = samples_of(lambda index: 150 + index % 7 if index % 5 == 3 else 14 + index % 9)


def pad(rows, **options):
    tokens = pad_sequence([row["input_ids"] for row in rows], **{"batch_first": True} | options)
    return {"input_ids": tokens, "labels": torch.tensor([row["labels"] for row in rows])}


def as_object(rows):
    return types.SimpleNamespace(**pad(rows, batch_first=False), names=[str(row["labels"]) for row in rows])


def note(tokens):
    with open(os.environ["PASSES"], "a") as file:
        print(*tokens.shape, file=file)


class Encoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Embedding(10, 256), nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 3))

    def forward(self, input_ids, labels):
        note(input_ids)
        return {"loss": self.loss(self.layers(input_ids), input_ids > 0, labels)}

    def loss(self, scores, mask, labels):
        return cross_entropy((scores * mask[..., None]).sum(1) / mask.sum(1, keepdim=True), labels)

    def compute(self, batch):
        return (self(**batch) if isinstance(batch, dict) else self(batch.input_ids.T, batch.labels))["loss"]


class Tagger(Encoder):
    def loss(self, scores, mask, labels):
        return cross_entropy(scores.transpose(1, 2), labels, ignore_index=0)


class Pointer(Encoder):
    """As in extractive question answering, the softmax includes the padding."""

    def loss(self, scores, mask, labels):
        return cross_entropy(scores[..., 0], labels)


def with_trainer(model, collate=pad, **options):
    from transformers import Trainer, TrainingArguments

    settings = dict(per_device_train_batch_size=16, num_train_epochs=2, optim="sgd", learning_rate=0.05, save_strategy="no", use_cpu=True)
    Trainer(model, TrainingArguments("out", report_to=[], **settings | options), collate, samples).train()
    torch.save(model.state_dict(), "result.pt")


def with_lightning(model, collate=pad, accumulation=1, **options):
    import pytorch_lightning as lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model.compute(batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    module = Module()
    module.model = model
    quiet = dict(logger=False, enable_checkpointing=False, enable_model_summary=False)
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=2, accumulate_grad_batches=accumulation, **quiet)
    trainer.fit(module, DataLoader(samples, 16, collate_fn=collate, **options))
    torch.save(model.state_dict(), "result.pt")
