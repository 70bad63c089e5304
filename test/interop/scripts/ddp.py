"""An ordinary torchrun script. Its global batches do not depend on the world size, so any run must end with the same weights."""

import argparse
import os
import time

import torch
import torch.distributed as dist
from network import batch, build
from torch.nn.parallel import DistributedDataParallel

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--hurry", required=True, help="steps are slow until this file exists")
args = parser.parse_args()

device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu")
dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
rank, world = dist.get_rank(), dist.get_world_size()
model = build().to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
path = os.path.join(os.environ["GRADMESH_CHECKPOINT_DIR"], "last.pt")
first = 0
if os.path.exists(path):
    saved = torch.load(path)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first = saved["step"]
print(f"world {world} begins at step {first}")

wrapped = DistributedDataParallel(model)
for step in range(first, args.steps):
    inputs, labels = (tensor.to(device) for tensor in batch(step))
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(wrapped(inputs[rank::world]), labels[rank::world]).backward()
    optimizer.step()
    if rank == 0 and (step + 1) % 5 == 0:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step + 1}, path)
    if not os.path.exists(args.hurry):
        time.sleep(0.5)
dist.destroy_process_group()
