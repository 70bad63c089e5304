"""The model and the data of sharded.ts: a decoder with AdamW on random tokens."""

import torch
from torch import nn
from torch.nn import functional

TOKENS, LENGTH, HEAD_WIDTH = 4096, 64, 64


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norms = nn.ModuleList(nn.LayerNorm(width) for _ in range(2))
        self.attend, self.project = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x):
        heads = self.attend(self.norms[0](x)).unflatten(2, (3, -1, HEAD_WIDTH)).permute(2, 0, 3, 1, 4)
        x = x + self.project(functional.scaled_dot_product_attention(*heads, is_causal=True).transpose(1, 2).flatten(2))
        return x + self.down(functional.gelu(self.up(self.norms[1](x))))


def build(width=768, blocks=8):
    return nn.Sequential(nn.Embedding(TOKENS, width), *(Block(width) for _ in range(blocks)), nn.Linear(width, TOKENS))


def small():
    return build(64, 4)


def train_dataset():
    tokens = torch.randint(TOKENS, (4096, LENGTH + 1), generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(tokens[:, :-1], tokens[:, 1:])
