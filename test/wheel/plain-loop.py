"""A hand-written loop on a simulated device. It takes five more steps once the file `enough` exists, or as many as its argument says."""

import sys
import time
from pathlib import Path

import torch
from torch import nn

ROW_SECONDS = 0 if sys.argv[1:] else 0.02


class Net(nn.Sequential):
    def forward(self, x):
        time.sleep(len(x) * ROW_SECONDS)
        return super().forward(x)


torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
model = Net(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.05)
step, last = 0, int(sys.argv[1]) if sys.argv[1:] else None
while step != last:
    nn.functional.cross_entropy(model(torch.randn(24, 16)), torch.randint(4, (24,))).backward()
    optimizer.step()
    optimizer.zero_grad()
    step += 1
    if last is None and Path("enough").exists():
        last = step + 5
print(f"{step} steps give {sum(weight.abs().sum() for weight in model.parameters()).item()!r}")
