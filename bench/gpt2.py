"""PyTorch's side of memory.ts: gpt2.py export|train FOLDER LAYERS LENGTH BATCH STEPS.

`export` writes GPT-2 as an ONNX file. `train` does what the job does: it trains with AdamW, saves a checkpoint, evaluates and saves the
model.
"""

import sys
from pathlib import Path

import torch
import torch.nn as nn
import torch.nn.functional as F

VOCABULARY, POSITIONS, SIZE, HEADS = 50257, 1024, 768, 12


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm1, self.norm2 = nn.LayerNorm(SIZE), nn.LayerNorm(SIZE)
        self.joint, self.out = nn.Linear(SIZE, 3 * SIZE), nn.Linear(SIZE, SIZE)
        self.wide = nn.Sequential(nn.Linear(SIZE, 4 * SIZE), nn.GELU("tanh"), nn.Linear(4 * SIZE, SIZE))

    def forward(self, x, length):
        q, k, v = (p.reshape(-1, length, HEADS, SIZE // HEADS).transpose(1, 2) for p in self.joint(self.norm1(x)).split(SIZE, dim=2))
        x = x + self.out(F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).reshape(-1, length, SIZE))
        return x + self.wide(self.norm2(x))


class Gpt2(nn.Module):
    """With 12 layers, this is GPT-2 small without dropout. The output layer shares the weights of the embedding."""

    def __init__(self, layers, length):
        super().__init__()
        self.length = length
        self.tokens = nn.Parameter(torch.empty(VOCABULARY, SIZE).normal_(std=0.02))
        self.places = nn.Parameter(torch.empty(POSITIONS, SIZE).normal_(std=0.01))
        self.blocks = nn.ModuleList(Block() for _ in range(layers))
        self.norm = nn.LayerNorm(SIZE)

    def forward(self, ids):
        x = F.embedding(ids, self.tokens) + self.places[: self.length]
        for block in self.blocks:
            x = block(x, self.length)
        return F.linear(self.norm(x), self.tokens)


def main():
    mode, folder = sys.argv[1], Path(sys.argv[2])
    layers, length, batch, steps = map(int, sys.argv[3:])
    torch.manual_seed(1)
    model = Gpt2(layers, length)
    ids = torch.randint(VOCABULARY, (batch, length))
    if mode == "export":
        # The exporter merges parameters with equal values.
        with torch.no_grad():
            for parameter in model.parameters():
                if parameter.dim() == 1:
                    parameter.add_(torch.randn_like(parameter), alpha=0.01)
            names = dict(input_names=["ids"], output_names=["logits"], dynamic_axes={"ids": {0: "N"}, "logits": {0: "N"}})
            torch.onnx.export(model, (ids[:1],), folder / "gpt2.onnx", dynamo=False, opset_version=20, do_constant_folding=False, **names)
        return

    def loss():
        return F.cross_entropy(model(ids).flatten(0, 1), ids.flatten())

    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    for _ in range(steps):
        optimizer.zero_grad()
        loss().backward()
        optimizer.step()
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, folder / "checkpoint.pt")
    with torch.no_grad():
        loss()
    torch.save(model.state_dict(), folder / "model.pt")


if __name__ == "__main__":
    main()
