"""Fine-tunes DistilBERT to recognize spam in the public mail corpus of Apache SpamAssassin, whose contributors labelled it."""

import os
from pathlib import Path

import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

NAME = "distilbert/distilbert-base-uncased"
tokenizer = AutoTokenizer.from_pretrained(NAME)


def build():
    # Dropout depends on how a batch is divided, so it could not match a plain loop.
    return AutoModelForSequenceClassification.from_pretrained(NAME, dropout=0.0, attention_dropout=0.0, seq_classif_dropout=0.0)


def optimizer(model, lr):
    return torch.optim.AdamW(model.parameters(), lr, weight_decay=0.01)


def messages(part):
    folder = Path(os.environ["GRADMESH_SPAM_ASSASSIN"], "data")
    return [
        {"text": path.read_text(errors="replace").partition("\n\n")[2][:1000], "label": label}
        for label, group in enumerate(["easy-ham-1", "spam-1"])
        for path in sorted((folder / group).glob("*.txt"))[part]
    ]


def train_dataset():
    return messages(slice(0, 480, 5))


def test_dataset():
    return messages(slice(2, 480, 10))


def collate(samples):
    batch = tokenizer([sample["text"] for sample in samples], padding=True, truncation=True, max_length=32, return_tensors="pt")
    return {**batch, "labels": torch.tensor([sample["label"] for sample in samples])}
