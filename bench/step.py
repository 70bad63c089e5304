"""PyTorch's side of step.ts: step.py MODEL THREADS BATCH LR takes a step for each line of its input, and prints a line of JSON.

It trains a zoo model on a fixed batch, using SGD with momentum. Memory is the peak resident set size.
"""

import json
import resource
import sys
import time

import torch
import torch.nn as nn
from networks import build


def main():
    _, name, threads, batch, rate = sys.argv
    batch = int(batch)
    torch.set_num_threads(int(threads))
    torch.manual_seed(1)
    shape, model = build(name)
    optimizer = torch.optim.SGD(model.parameters(), lr=float(rate), momentum=0.9)
    if name == "gpt-nano":
        data = torch.randint(0, 65, (batch, *shape))
        labels = torch.randint(0, 65, (batch, *shape))
    else:
        data = torch.rand(batch, *shape)
        labels = torch.randint(0, 10, (batch,))
    criterion = nn.CrossEntropyLoss()
    for _ in sys.stdin:
        start, cpu_start = time.perf_counter(), time.process_time()
        optimizer.zero_grad()
        loss = criterion(model(data), labels)
        loss.backward()
        optimizer.step()
        step, cpu = (time.perf_counter() - start) * 1000, (time.process_time() - cpu_start) * 1000
        memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
        print(json.dumps({"step": step, "cpu": cpu, "memory": memory, "loss": loss.item()}), flush=True)


if __name__ == "__main__":
    main()
