"""A script whose costs are sleeps. The host `b` may be slower than the others."""

import argparse
import socket
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

import gradmesh

LAYERS = 4

parser = argparse.ArgumentParser()
for name, default in {"sample-ms": 40, "slowdown": 1, "width": 4, "read-ms": 0, "workers": 0, "save-every": 0, "steps": 1300}.items():
    parser.add_argument(f"--{name}", type=int, default=default)
args = parser.parse_args()
layer_seconds = args.sample_ms / 1000 / LAYERS * (args.slowdown if socket.gethostname() == "b" else 1)


class Layer(nn.Linear):
    def forward(self, inputs):
        time.sleep(len(inputs) * layer_seconds / 3)
        outputs = super().forward(inputs)
        outputs.register_hook(lambda gradient: time.sleep(len(gradient) * layer_seconds * 2 / 3))
        return outputs


class Samples(Dataset):
    def __len__(self):
        return 16 * args.steps

    def __getitem__(self, index):
        time.sleep(args.read_ms / 1000)
        return torch.ones(args.width)


class LargeState:
    def __reduce__(self):
        time.sleep(0.4)
        return dict, ()


torch.manual_seed(0)
model = nn.Sequential(*(Layer(args.width, args.width) for _ in range(LAYERS)))
optimizer = torch.optim.SGD(model.parameters(), 0.001)
job = gradmesh.attach(model, optimizer)
for _ in job.epochs(1):
    for step in job.steps(DataLoader(Samples(), 16, num_workers=args.workers)):
        for inputs in step:
            model(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if args.save_every and job.step % args.save_every == 0 and job.is_main:
            torch.save(LargeState(), "state.pt")
