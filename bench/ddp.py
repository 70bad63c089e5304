"""PyTorch DistributedDataParallel over Gloo on synthetic batches: the baseline for training.ts and pytorch-engine.ts.

usage: ddp.py MODEL WORLD BATCH STEPS
Each rank has one thread. Prints the samples per second of all ranks together, excluding the warm-up.
"""

import os
import sys
import time

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
import torch.nn as nn
from networks import build


def run(rank, name, world, batch, steps, port):
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), GLOO_SOCKET_IFNAME="lo")
    torch.set_num_threads(1)
    torch.manual_seed(rank)
    shape, model = build(name)
    if world > 1:
        dist.init_process_group("gloo", rank=rank, world_size=world)
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    data = torch.rand(batch, *shape)
    labels = torch.randint(0, 10, (batch,))
    loss = nn.CrossEntropyLoss()
    warm_up = max(5, steps // 5)
    for step in range(warm_up + steps):
        if step == warm_up:
            if world > 1:
                dist.barrier()
            start = time.perf_counter()
        optimizer.zero_grad()
        loss(model(data), labels).backward()
        optimizer.step()
    if rank == 0:
        print(world * batch * steps / (time.perf_counter() - start))
    if world > 1:
        dist.destroy_process_group()


if __name__ == "__main__":
    _, name, world, batch, steps = sys.argv
    world, batch, steps = int(world), int(batch), int(steps)
    if world == 1:
        run(0, name, 1, batch, steps, 0)
    else:
        import socket

        with socket.socket() as s:
            s.bind(("127.0.0.1", 0))
            port = s.getsockname()[1]
        mp.start_processes(run, args=(name, world, batch, steps, port), nprocs=world, start_method="fork")
