# Each node is a replica group with a fixed shard. As torchft advises, it saves its loader's position after each step.
import os

import task
import torch
import torchft
from torchdata.stateful_dataloader import StatefulDataLoader

model = task.Model()
optimizer = task.SGD(model.parameters(), lr=0.02, momentum=0.9)
dataset, group = task.dataset(), int(os.environ["REPLICA_GROUP_ID"])
sampler = torchft.DistributedSampler(dataset, group, task.NODES, group_rank=0, num_replicas=1, shuffle=False)
loader = StatefulDataLoader(dataset, batch_size=task.BATCH_SIZE // task.NODES, sampler=sampler)
if (position := task.SHARED_FOLDER / f"loader-{group}.pt").exists():
    loader.load_state_dict(torch.load(position))

manager = torchft.Manager(torchft.ProcessGroupGloo(task.TIMEOUT), None, None, min_replica_size=task.NODES - 1, init_sync=False)
manager.register_state_dict_fn("model", model.load_state_dict, model.state_dict)
manager.register_state_dict_fn("optimizer", optimizer.load_state_dict, optimizer.state_dict)
optimizer = torchft.Optimizer(manager, optimizer)
# The DistributedDataParallel of torchft 0.2.0 raises an AssertionError when a peer dies during an allreduce.
pending = []
for parameter in model.parameters():
    parameter.register_post_accumulate_grad_hook(lambda parameter: pending.append(manager.allreduce(parameter.grad)))

for _epoch in range(task.EPOCHS):
    for x, y in loader:
        optimizer.zero_grad()
        task.loss(model(x), y).backward()
        while pending:
            pending.pop(0).wait()
        optimizer.step()
        torch.save(loader.state_dict(), position.with_suffix(".partial"))
        position.with_suffix(".partial").replace(position)
