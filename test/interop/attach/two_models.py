"""Trains two models in turn. With batches of one sample, one trainer computes nothing, and the result must be that of one process."""

import os

import torch
from torch import nn
from torch.utils.data import DataLoader

import gradmesh

torch.manual_seed(0)
loader = DataLoader(list(torch.randn(5, 2, 4)), batch_size=1, shuffle=True)
models = [nn.Sequential(nn.BatchNorm1d(2, momentum=1), nn.Dropout()), nn.Linear(4, 1).bfloat16()]
optimizers = [torch.optim.Adam(model.parameters(), 0.1) for model in models]

job = gradmesh.attach(*models, *optimizers)
for _ in job.epochs(2):
    for step in job.steps(loader):
        turn = step.number % 2
        for x in step:
            models[turn](x.bfloat16() if turn else x).square().mean().backward()
            step.weight = 0 if step.number == 5 else 1
        assert all(parameter.grad is None for parameter in models[1 - turn].parameters())
        optimizers[turn].step()
        optimizers[turn].zero_grad()

values = torch.cat([tensor.flatten().float() for model in models for tensor in model.state_dict().values()])
with open(os.path.join(job.output_dir, "values.json"), "w") as file:
    print(values.tolist(), file=file)
