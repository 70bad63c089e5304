"""FSDP2 or torch.distributed.pipelining under torchrun, in two processes over Gloo: the baseline for sharded.ts.

usage: plain.py shard|pipeline BATCH STEPS TIMES_FILE
The first process writes the time at which each step has ended. Both build the model on the meta device, so neither holds all of it.
"""

import sys
import time

import torch
from decoder import build, train_dataset
from torch import distributed
from torch.nn import functional

split, batch, steps, times_file = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), sys.argv[4]
distributed.init_process_group("gloo")
rank = distributed.get_rank()
with torch.device("meta"):
    model = build()


def loss_of(scores, labels):
    return functional.cross_entropy(scores.flatten(0, 1), labels.flatten())


if split == "shard":
    from torch.distributed.fsdp import fully_shard

    mesh = distributed.init_device_mesh("cpu", (2,))
    for module in [*model[1:-1], model]:
        fully_shard(module, mesh=mesh)

    def compute(tokens, labels):
        loss_of(model(tokens.chunk(2)[rank]), labels.chunk(2)[rank]).backward()

else:
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    middle = len(model) // 2
    model = model[:middle] if rank == 0 else model[middle:]
    # gradmesh uses as many micro-batches.
    schedule = Schedule1F1B(PipelineStage(model, rank, 2, torch.device("cpu")), min(batch, 8), loss_fn=loss_of)

    def compute(tokens, labels):
        schedule.step(*[tokens] * (rank == 0), target=labels, return_outputs=False)


model.to_empty(device="cpu")
for module in model.modules():
    if hasattr(module, "reset_parameters"):
        module.reset_parameters()
optimizer, data = torch.optim.AdamW(model.parameters(), 1e-4), train_dataset()
for step in range(steps):
    compute(*data[step * batch : (step + 1) * batch])
    optimizer.step()
    optimizer.zero_grad()
    if rank == 0:
        with open(times_file, "a") as file:
            print(time.time(), file=file)
distributed.destroy_process_group()
