"""One run of PyTorch's side of step.ts: step.py MODEL THREADS BATCH STEPS WARM_UP LR prints a line of JSON.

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
    _, name, threads, batch, steps, warm_up, rate = sys.argv
    batch, steps, warm_up = int(batch), int(steps), int(warm_up)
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
    times, cpu_times, losses = [], [], []
    for step in range(warm_up + steps):
        start, cpu_start = time.perf_counter(), time.process_time()
        optimizer.zero_grad()
        loss = criterion(model(data), labels)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
        if step >= warm_up:
            times.append((time.perf_counter() - start) * 1000)
            cpu_times.append((time.process_time() - cpu_start) * 1000)
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    step = sorted(times)[len(times) // 2]
    least = {"least": min(times), "leastCpu": min(cpu_times)}
    print(json.dumps({"step": step, **least, "memory": memory, "first": losses[0], "last": losses[-1]}))


if __name__ == "__main__":
    main()
