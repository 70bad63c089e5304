"""A small language model whose samples load slowly while the file that PACE_FILE names exists, so that a test has time to kill trainers."""

import os
import time

import torch
from torch import nn

TOKENS, WIDTH, SAMPLES = 13, 8, 1201


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm, self.mix = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        return x + self.mix(self.norm(x).cumsum(1)).tanh()


class Decoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(TOKENS, WIDTH)
        self.blocks = nn.ModuleList(Block() for _ in range(2))
        self.head = nn.Linear(WIDTH, TOKENS, bias=False)
        self.head.weight = self.embedding.weight

    def forward(self, tokens):
        x = self.embedding(tokens)
        for block in self.blocks:
            x = block(x)
        return self.head(x)


class Samples(torch.utils.data.Dataset):
    def __init__(self):
        self.tokens = torch.randint(TOKENS, (SAMPLES, 5), generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        if os.path.exists(os.environ["PACE_FILE"]):
            time.sleep(0.4)
        return self.tokens[index], (self.tokens[index] * 3 + 1) % TOKENS


pipeline_micro_batches = 2


def build():
    return Decoder()


def train_dataset():
    return Samples()


def optimizer(model, lr):
    return torch.optim.AdamW(model.parameters(), lr, eps=1e-4)
