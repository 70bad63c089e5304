"""Exports small BERT-like models to the folder in the first argument, and writes autograd's results for one batch to expected.json."""

import json
import sys

import torch
import torch.nn.functional as F
from torch import nn

VOCABULARY, POSITIONS, WIDTH, HEADS, CLASSES = 20, 12, 8, 2, 3


class Bert(nn.Module):
    """One encoder block. It classifies the first token or every token, and returns its loss if it is given labels."""

    def __init__(self, per_token: bool, dropout: float = 0.0) -> None:
        super().__init__()
        self.per_token = per_token
        self.tokens, self.positions = nn.Embedding(VOCABULARY, WIDTH), nn.Embedding(POSITIONS, WIDTH)
        self.qkv, self.out, self.head = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, CLASSES)
        self.norm, self.dropout = nn.LayerNorm(WIDTH), nn.Dropout(dropout)

    def forward(self, input_ids, attention_mask, labels=None):
        batch, length = input_ids.shape
        x = self.dropout(self.tokens(input_ids) + self.positions(torch.arange(length)))
        q, k, v = (part.view(batch, length, HEADS, WIDTH // HEADS).transpose(1, 2) for part in self.qkv(x).split(WIDTH, dim=2))
        scores = q @ k.transpose(2, 3) / 2 + (1.0 - attention_mask[:, None, None, :].float()) * -1e9
        mixed = (self.dropout(scores.softmax(-1)) @ v).transpose(1, 2).reshape(batch, length, WIDTH)
        x = self.norm(x + F.gelu(self.out(mixed)))
        logits = self.head(x if self.per_token else x[:, 0])
        return logits if labels is None else F.cross_entropy(logits.view(-1, CLASSES), labels.view(-1))


folder = sys.argv[1]
torch.manual_seed(0)
mask = (torch.arange(5) < torch.tensor([[5], [2], [3]])).long()
ids = torch.randint(1, VOCABULARY, (3, 5)) * mask
token_labels = torch.where(mask == 1, ids % CLASSES, -100)
expected = {"ids": ids.flatten().tolist(), "mask": mask.flatten().tolist(), "models": {}}

for name in ["sentence", "tokens", "own-loss", "fixed", "dropout", "dynamo"]:
    model = Bert(name in ("tokens", "own-loss"), 0.25 if name == "dropout" else 0.0).train()
    labels = token_labels if model.per_token else torch.tensor([2, 0, 1])
    example = (ids, mask, labels) if name == "own-loss" else (ids, mask)
    names = ["input_ids", "attention_mask", "labels"][: len(example)]
    axes = {0: "batch"} if name == "fixed" else {0: "batch", 1: "sequence"}
    if name == "fixed":
        example = tuple(F.pad(tensor, (0, POSITIONS - 5)) for tensor in example)
    if name == "dynamo":
        options = dict(dynamo=True, optimize=False, dynamic_shapes=(axes, axes), verbose=False)
    else:
        training = torch.onnx.TrainingMode.TRAINING
        options = dict(dynamo=False, training=training, do_constant_folding=False, dynamic_axes=dict.fromkeys(names, axes))
    torch.onnx.export(model, example, f"{folder}/{name}.onnx", input_names=names, output_names=["out"], **options)
    loss = F.cross_entropy(model.eval()(ids, mask).view(-1, CLASSES), labels.view(-1), reduction="sum")
    loss.backward()
    gradients = {key: value.grad.flatten().tolist() for key, value in model.named_parameters()}
    expected["models"][name] = {"labels": labels.clamp(min=-1).flatten().tolist(), "loss": loss.item(), "gradients": gradients}

with open(f"{folder}/expected.json", "w") as file:
    json.dump(expected, file)
