"""A model with what a pipeline can get wrong: batches of any length, a mask, a buffer that changes, and a tied embedding of several MB."""

import json
import sys

import torch
from torch import nn
from torch.nn import functional

TOKENS, WIDTH = 70_000, 16


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm, self.mix = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH)

    def forward(self, x, mask):
        normed = self.norm(x)
        return x + self.mix(functional.scaled_dot_product_attention(normed, normed, normed, mask)).tanh()


class Decoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(TOKENS, WIDTH)
        self.blocks = nn.ModuleList(Block() for _ in range(3))
        self.head = nn.Linear(WIDTH, TOKENS, bias=False)
        self.head.weight = nn.init.normal_(self.embedding.weight, std=0.1)
        self.register_buffer("samples", torch.zeros(()))

    def forward(self, tokens):
        if self.training:
            self.samples += len(tokens)
        x = self.embedding(tokens)
        mask = torch.ones(x.shape[1], x.shape[1], dtype=torch.bool, device=x.device).tril()
        for block in self.blocks:
            x = block(x, mask)
        return self.head(x)


def build():
    return Decoder()


def train_dataset():
    generator = torch.Generator().manual_seed(0)
    rows = [torch.randint(TOKENS, (2 + index * 5 % 7,), generator=generator) for index in range(32)]
    # The second sample has no labels.
    return [(row, torch.full_like(row, -100) if index == 1 else row.roll(1)) for index, row in enumerate(rows)]


test_dataset = train_dataset


def collate(samples):
    tokens, labels = zip(*samples, strict=True)
    return nn.utils.rnn.pad_sequence(tokens, batch_first=True), nn.utils.rnn.pad_sequence(labels, batch_first=True, padding_value=-100)


def optimizer(model, lr):
    return torch.optim.AdamW(model.parameters(), lr, eps=1e-3)


def compute_metrics(prediction):
    return {"first": prediction.predictions[0, 0, 0], "last": prediction.predictions[-1, 0, 0]}


if __name__ == "__main__":
    torch.manual_seed(1)
    model, data = build(), train_dataset()
    updates = optimizer(model, 0.01)
    for ids in json.loads(sys.argv[1]):
        tokens, labels = collate([data[index] for index in ids])
        updates.zero_grad()
        functional.cross_entropy(model(tokens).flatten(0, 1), labels.flatten()).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        updates.step()
    tokens, labels = collate(data[:3])
    scores = model.eval()(tokens).detach()
    tensors = {name: tensor.flatten().tolist() for name, tensor in [*model.named_parameters(), *model.named_buffers()]}
    loss = functional.cross_entropy(scores.flatten(0, 1), labels.flatten()).item()
    print(json.dumps({"tensors": tensors, "loss": loss, "first": scores[0, 0, 0].item(), "last": scores[-1, 0, 0].item()}))
