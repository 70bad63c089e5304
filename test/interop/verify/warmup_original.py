"""This is warmup.py before its port. With the argument `summed`, it has a loss that the port does not."""

import sys
from pathlib import Path

from common import setup
from torch.nn.functional import cross_entropy

Path("started.txt").write_text("This file must not reach the project.")
model, optimizer, loader = setup(dropout=0.2)
iteration = 0
for _epoch in range(10):
    for x, y in loader:
        cross_entropy(model(x), y, reduction="sum" if "summed" in sys.argv else "mean").backward()
        iteration += 1
        optimizer.param_groups[0]["lr"] = 0.01 * min(1, iteration / 100)
        optimizer.step()
        optimizer.zero_grad()
