"""Each step adds 1 to the only weight. A JSON file has the seconds that a step takes on each node, or null while that node pauses.

usage: constant.py STEPS FILE
"""

import json
import os
import sys
import time
from pathlib import Path

import torch

import gradmesh

BATCH = 6


def wait() -> None:
    while (seconds := json.loads(Path(sys.argv[2]).read_text())[os.environ["TEST_NODE"]]) is None:
        time.sleep(0.02)
    time.sleep(seconds)


model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
job = gradmesh.attach(model, optimizer, check=False)
for _ in job.epochs(1):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(int(sys.argv[1]) * BATCH, 1), BATCH)):
        for inputs in step:
            wait()
            (-model(inputs)).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
print(f"progress {model.weight.item()}")
