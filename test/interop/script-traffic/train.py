"""Trains three blocks in turn, as a job or under DistributedDataParallel, and records what leaves the host in each step."""

import json
import os
import statistics
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

PHASES, STEPS, WIDTH = ("sparse", "float32", "bf16"), 6, 512


def sent():
    return int(Path("/sys/class/net/eth0/statistics/tx_bytes").read_text())


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.sparse = nn.Embedding(4000, WIDTH, sparse=True)
        self.float32 = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(4)))
        self.bf16 = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(4))).bfloat16()

    def forward(self, tokens):
        return self.bf16(self.float32(self.sparse(tokens).mean(1)).bfloat16()).float().square().sum(1).mean()


def wait_for_traffic(_gradient):
    """Holds the backward pass at a block's first layer until the host has sent two layers' worth of 16-bit values."""
    deadline = time.monotonic() + 60
    while sent() - marks[-1] < 4 * WIDTH**2:
        assert time.monotonic() < deadline, "no gradients have left during the backward pass"
        time.sleep(0.01)


def train_only(phase):
    model.requires_grad_(False)
    getattr(model, phase).requires_grad_(True)


def update():
    optimizer.step()
    optimizer.zero_grad()
    marks.append(sent())


torch.manual_seed(0)
model = Model()
initial = {name: value.clone() for name, value in model.state_dict().items()}
if "padded" in sys.argv:
    # These unused parameters make the job choose a bucket that begins after each block's first layer.
    for block in (model.float32, model.bf16):
        block[0].padding = nn.Parameter(torch.zeros(8_000_000))
optimizer = torch.optim.SGD([{"params": getattr(model, phase).parameters(), "lr": 100 if phase == "sparse" else 0.1} for phase in PHASES])
loader = DataLoader(torch.randint(4000, (12 * STEPS * len(PHASES), 64)), 12)
marks = [sent()]

if "ddp" in sys.argv:
    torch.distributed.init_process_group("gloo")
    for number, tokens in enumerate(loader):
        if number % STEPS == 0:
            train_only(PHASES[number // STEPS])
            parallel = nn.parallel.DistributedDataParallel(model, init_sync=False)
        parallel(tokens.chunk(int(os.environ["WORLD_SIZE"]))[int(os.environ["RANK"])]).backward()
        update()
    # A host may have two ranks.
    torch.save(model.state_dict(), f"/tmp/{os.getpid()}.pt")
    os.replace(f"/tmp/{os.getpid()}.pt", "/tmp/expected.pt")
else:
    import gradmesh

    for block in (model.float32, model.bf16):
        block[0].weight.register_hook(wait_for_traffic)
    job = gradmesh.attach(model, optimizer, check=False)
    for _ in job.epochs(1):
        for step in job.steps(loader):
            train_only(PHASES[step.number // STEPS])
            for tokens in step:
                model(tokens).backward()
            update()

expected, result = torch.load("/tmp/expected.pt"), {}
for index, phase in enumerate(PHASES):
    name = next(name for name in reversed(expected) if name.startswith(phase))
    result[phase] = {
        # The first step also has the traffic of the job's start.
        "bytes": statistics.median_low(marks[step + 1] - marks[step] for step in range(index * STEPS, (index + 1) * STEPS)),
        "error": float((model.state_dict()[name] - expected[name]).norm() / (initial[name] - expected[name]).norm()),
    }
print("result", json.dumps(result))
