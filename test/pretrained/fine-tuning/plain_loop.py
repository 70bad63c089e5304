"""Trains a model file in a plain PyTorch loop, and compares the result with the weights that gradmesh has trained. Prints JSON.

usage: plain_loop.py MODULE BATCHES LR WEIGHTS
"""

import importlib
import json
import sys

import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

file, batches, lr, weights = importlib.import_module(sys.argv[1]), json.loads(sys.argv[2]), float(sys.argv[3]), sys.argv[4]
collate = getattr(file, "collate", None)


def scores_and_labels(model, batch):
    if isinstance(batch, dict):
        return model(**batch).logits, batch["labels"]
    return model(batch[0]), batch[1]


@torch.no_grad()
def accuracy(model):
    data = file.test_dataset()
    scores, labels = scores_and_labels(model.eval(), next(iter(DataLoader(data, len(data), collate_fn=collate))))
    return (scores.argmax(1) == labels).double().mean().item()


def flat(model):
    return parameters_to_vector(model.parameters()).detach().double()


torch.set_num_threads(1)
torch.manual_seed(1)
model = file.build().train()
initial = flat(model)
optimizer = file.optimizer(model, lr)
losses = []
for batch in DataLoader(file.train_dataset(), batch_sampler=batches, collate_fn=collate):
    optimizer.zero_grad()
    loss = F.cross_entropy(*scores_and_labels(model, batch))
    loss.backward()
    optimizer.step()
    losses.append(loss.item())

expected, result = flat(model), {"losses": losses, "accuracy": accuracy(model)}
model.load_state_dict(load_file(weights), strict=True)
result["loadedAccuracy"] = accuracy(model)
result["distance"] = ((flat(model) - expected).norm() / (expected - initial).norm()).item()
print(json.dumps(result))
