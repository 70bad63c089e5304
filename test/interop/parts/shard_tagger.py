"""A model with what sharding can get wrong: uneven and empty shards, tied and frozen weights, and layers that only some samples use."""

import json
import sys

import torch
from torch import nn
from torch.nn import functional

TOKENS, WIDTH = 11, 7


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.experts = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(3))
        self.gate = nn.Parameter(torch.ones(1))

    def forward(self, x, routes):
        # No sample takes the last expert.
        return x + self.gate * torch.stack([self.experts[route](row).tanh() for row, route in zip(self.norm(x), routes, strict=True)])


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(TOKENS, WIDTH)
        self.frozen = nn.Linear(WIDTH, WIDTH).requires_grad_(False).bfloat16()
        self.blocks = nn.ModuleList(Block() for _ in range(2))
        self.head = nn.Linear(WIDTH, TOKENS, bias=False)
        self.head.weight = self.embedding.weight

    def forward(self, tokens):
        x = functional.linear(self.embedding(tokens), self.frozen.weight.float())
        for block in self.blocks:
            x = block(x, (tokens[:, 0] % 2).tolist())
        return self.head(x)


def build():
    return Tagger()


def train_dataset():
    tokens = torch.randint(TOKENS, (32, 5), generator=torch.Generator().manual_seed(0))
    tokens[:, 0] = torch.arange(32) % TOKENS
    labels = (tokens * 3 + 1) % TOKENS
    # The samples have different numbers of labels, and the second has none.
    labels[::3, 2:] = labels[1] = -100
    return torch.utils.data.TensorDataset(tokens, labels)


test_dataset = train_dataset


def optimizer(model, lr):
    groups = [
        {"params": [p for p in model.parameters() if (p.ndim > 1) == decays], "weight_decay": 0.1 * decays} for decays in (False, True)
    ]
    return torch.optim.AdamW(groups, lr, eps=1e-4)


def compute_metrics(prediction):
    return {"first": prediction.predictions[0, 0, 0], "last": prediction.predictions[-1, 0, 0], "rows": len(prediction.label_ids)}


if __name__ == "__main__":
    torch.manual_seed(1)
    model, data = build(), train_dataset()
    updates = optimizer(model, 0.01)
    for ids in json.loads(sys.argv[1]):
        tokens, labels = data[ids]
        updates.zero_grad()
        functional.cross_entropy(model(tokens).transpose(1, 2), labels).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        updates.step()
    tokens, labels = data[:5]
    scores = model(tokens).detach()
    tensors = {name: p.flatten().tolist() for name, p in model.named_parameters() if p.requires_grad}
    loss = functional.cross_entropy(scores.transpose(1, 2), labels).item()
    print(json.dumps({"tensors": tensors, "loss": loss, "first": scores[0, 0, 0].item(), "last": scores[-1, 0, 0].item()}))
