"""A loop with a scheduler, clipping, a moving average, a weighted sampler and a head that only some batches use."""

import argparse
import os

import torch
from pace import pace
from torch import nn
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

import gradmesh

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--workers", type=int, default=0)
parser.add_argument("--slow-while")
args = parser.parse_args()

torch.manual_seed(0)
inputs = torch.randn(97, 6, 4)
labels = (inputs.sum(2) > 0).long().masked_fill(torch.rand(97, 6) < torch.rand(97, 1), -100)
sampler = WeightedRandomSampler(torch.rand(97), 97)
loader = DataLoader(TensorDataset(inputs, labels), batch_size=8, sampler=sampler, num_workers=args.workers)

model = nn.ModuleDict({"body": nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 2)), "unused": nn.Linear(2, 2)})
device = "cuda" if torch.cuda.is_available() else "cpu"
average = AveragedModel(model.to(device))
optimizer = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.1)
scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 5], 0.5)

job = gradmesh.attach(model, optimizer, scheduler, average)
for epoch in job.epochs(args.epochs):
    # A trainer that joins in the middle of an epoch must not apply this a second time.
    optimizer.param_groups[0]["weight_decay"] *= 0.9
    for step in job.steps(loader):
        for x, y in step:
            nn.functional.cross_entropy(model["body"](x.to(device)).flatten(0, 1), y.to(device).flatten()).backward()
            pace(args.slow_while)
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()
        average.update_parameters(model)
    scheduler.step()
    if job.is_main:
        print(f"epoch {epoch} ended at step {job.step}")

values = torch.cat([p.detach().flatten() for p in [*model.parameters(), *average.parameters()]])
with open(os.path.join(job.output_dir, "values.json"), "w") as file:
    print(values.tolist(), file=file)
