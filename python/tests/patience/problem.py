"""A model whose only weight rises by about 1 in each step. Its validation loss is the distance to a target, so it improves up to that."""

import argparse
import json
import time

import torch

parser = argparse.ArgumentParser()
parser.add_argument("--target", type=float, default=1000)
parser.add_argument("--noise", type=float, default=0)
parser.add_argument("--sleep", type=float, default=0)
parser.add_argument("--stop-at", type=int)
parser.add_argument("--ends-with", choices=["stop", "break", "stop and break"], default="stop")
parser.add_argument("--result", default="result.json")
args = parser.parse_args()
EPOCHS, EPOCH_STEPS, BATCH, PATIENCE = 30, 5, 7, 2
torch.manual_seed(0)
samples = 1 + args.noise * torch.randn(EPOCH_STEPS * BATCH)


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        time.sleep(args.sleep * self.training)
        return {"loss": (1000 - self.weight * labels).mean() if self.training else (self.weight - args.target).abs().sum()}


def report(best, saved_weight, step):
    with open(args.result, "w") as file:
        json.dump({"best": float(best), "loaded": abs(saved_weight.item() - args.target), "step": step}, file)
