"""Trains with FSDP2, saves a sharded checkpoint, and fails once. Each rank writes its own shard, but needs all of them to resume."""

import os

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from network import batch, build
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
model = fully_shard(build(), mesh=init_device_mesh("cpu", (world,)))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
folder = os.environ["GRADMESH_CHECKPOINT_DIR"]
shards = os.path.join(folder, "step-10")


def state():
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))


def train(steps):
    for step in steps:
        inputs, labels = batch(step)
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs[rank::world]), labels[rank::world]).backward()
        optimizer.step()


if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    train(range(10))
    os.makedirs(shards, exist_ok=True)
    dcp.save(state(), checkpoint_id=shards)
    if rank == 1:
        raise RuntimeError("a fault after the checkpoint")
    dist.barrier()

loaded = state()
dcp.load(loaded, checkpoint_id=shards)
set_state_dict(model, optimizer, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"])
train(range(10, 20))
whole = {name: value.full_tensor() for name, value in model.state_dict().items()}
if rank == 0:
    torch.save({"model": whole}, os.path.join(folder, "last.pt"))
dist.destroy_process_group()
