"""The worker of the torchrun comparison. Its arguments are a folder that all hosts share, and the task as JSON."""

import gzip
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

# A restart loses the steps since the last checkpoint, which is at most a second of training.
CHECKPOINT_EVERY = 10
DATA = Path(os.environ.get("GRADMESH_FASHION_MNIST", "/usr/share/datasets/fashion-mnist"))


def read_idx(name: str, header_bytes: int) -> torch.Tensor:
    content = bytearray(gzip.decompress((DATA / name).read_bytes()))
    return torch.frombuffer(content, dtype=torch.uint8, offset=header_bytes)


def main() -> None:
    folder, task = Path(sys.argv[1]), json.loads(sys.argv[2])
    images = read_idx("train-images-idx3-ubyte.gz", 16).view(-1, 784)
    labels = read_idx("train-labels-idx1-ubyte.gz", 8).long()
    dist.init_process_group("gloo")
    rank, world = dist.get_rank(), dist.get_world_size()

    model = nn.Sequential(nn.Linear(784, task["hidden"]), nn.ReLU(), nn.Linear(task["hidden"], 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=task["lr"], momentum=0.9)
    checkpoint, scratch = folder / "checkpoint.pt", folder / f"{os.getpid()}.tmp"
    step = 0
    if checkpoint.exists():
        saved = torch.load(checkpoint)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        step = saved["step"]
    parallel = nn.parallel.DistributedDataParallel(model)

    size = task["globalBatch"]
    while True:
        epoch, first = divmod(step, len(labels) // size)
        order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(epoch))
        for batch in order.split(size)[first : len(labels) // size]:
            own = batch.tensor_split(world)[rank]
            time.sleep(len(own) * task["sampleMs"] / 1000)
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(parallel(images[own] / 255), labels[own], reduction="sum")
            (loss * world / size).backward()
            optimizer.step()
            step += 1
            if rank != 0:
                continue
            if step % CHECKPOINT_EVERY == 0:
                torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, scratch)
                scratch.replace(checkpoint)
            scratch.write_text(json.dumps({"step": step, "world": world}))
            scratch.replace(folder / "progress.json")


if __name__ == "__main__":
    main()
