"""Trains a small GPT on the characters of an English dictionary. Debian's package dict-gcide has the text."""

import argparse
import gzip

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import gradmesh

CHARACTERS, CONTEXT, WIDTH, HEADS, LAYERS = 128, 64, 64, 4, 2
BATCH, WARM_UP_STEPS, VALIDATION_STEPS, VALIDATION_SEQUENCES = 32, 20, 20, 128

parser = argparse.ArgumentParser()
parser.add_argument("--text", default="/usr/share/dictd/gcide.dict.dz")
parser.add_argument("--steps", type=int, default=400)
parser.add_argument("--lr", type=float, default=0.01)
parser.add_argument("--decay-steps", type=int, default=1, help="the last steps, in which the rate falls linearly")
args = parser.parse_args()


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norm, self.projection, self.output = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        query, key, value = self.projection(self.norm(x)).view(len(x), CONTEXT, 3, HEADS, -1).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.output(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class Gpt(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.characters, self.positions = nn.Embedding(CHARACTERS, WIDTH), nn.Parameter(torch.zeros(CONTEXT, WIDTH))
        self.layers = nn.Sequential(*(Block() for _ in range(LAYERS)), nn.LayerNorm(WIDTH), nn.Linear(WIDTH, CHARACTERS))
        for table in (self.characters.weight, self.positions):
            nn.init.normal_(table, std=0.1)

    def forward(self, sequences: torch.Tensor) -> torch.Tensor:
        """Returns the mean loss of predicting each character from those before it."""
        logits = self.layers(self.characters(sequences[:, :-1]) + self.positions)
        return functional.cross_entropy(logits.flatten(0, 1), sequences[:, 1:].flatten())


def read_sequences(count: int) -> torch.Tensor:
    """Returns sequences that do not overlap, in an order that is the same for all seeds."""
    with gzip.open(args.text) as file:
        # The licence and the preface come first. Indentation takes less than half of the rest.
        file.seek(100_000)
        text = b" ".join(file.read(2 * count * (CONTEXT + 1)).split())
    characters = torch.frombuffer(bytearray(text[: count * (CONTEXT + 1)]), dtype=torch.uint8).clamp(max=CHARACTERS - 1).long()
    return characters.view(count, -1)[torch.randperm(count, generator=torch.Generator().manual_seed(0))]


def rate_factor(step: int) -> float:
    return min(1, (step + 1) / WARM_UP_STEPS, max(1, args.steps - step) / args.decay_steps)


@torch.no_grad()
def validate() -> None:
    job.log({"validation loss": model(validation)})


sequences = read_sequences(VALIDATION_SEQUENCES + args.steps * BATCH)
validation, training = sequences[:VALIDATION_SEQUENCES], sequences[VALIDATION_SEQUENCES:]
model = Gpt()
optimizer = torch.optim.AdamW(model.parameters(), args.lr, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, rate_factor)

job = gradmesh.attach(model, optimizer, scheduler)
validated = 0
for _ in job.epochs(1):
    for step in job.steps(DataLoader(TensorDataset(training), BATCH, shuffle=True)):
        for (batch,) in step:
            # In the first step of a round, the model is the one that the trainers have just merged, also if they are asynchronous.
            # A trainer that has fallen behind skips steps, and validates in the next one that it takes.
            if job.is_main and step.number // VALIDATION_STEPS > validated // VALIDATION_STEPS:
                validated = step.number
                validate()
            model(batch).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
validate()
