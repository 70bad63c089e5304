"""Trains net.py with DistributedDataParallel on two ranks, and applies the weights that gradmesh has trained. Prints JSON.

usage: ddp.py ORDER WEIGHTS RENDEZVOUS_FILE
"""

import json
import os
import sys

import net
import torch
import torch.distributed as dist
from safetensors.torch import load_file

order, weights, rendezvous = json.loads(sys.argv[1]), *sys.argv[2:]
os.environ["GLOO_SOCKET_IFNAME"] = "lo"
torch.set_num_threads(1)
torch.manual_seed(1)
model = net.build()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.01)
rank = int(os.fork() == 0)
dist.init_process_group("gloo", f"file://{rendezvous}", rank=rank, world_size=2)
parallel = torch.nn.parallel.DistributedDataParallel(model)
losses = []
for step in range(12):
    x, y = net.train_dataset[order[16 * step + 8 * rank :][:8]]
    optimizer.zero_grad()
    loss = net.loss(parallel(x), y)
    loss.backward()
    optimizer.step()
    total = loss.detach().clone()
    dist.all_reduce(total)
    losses.append(total.item() / 2)
dist.barrier()
if rank == 1:
    os._exit(0)
os.wait()

model.load_state_dict(load_file(weights), strict=True)
x, y = net.test_dataset[:]
with torch.no_grad():
    output = model.eval()(x)
accuracy = (output.argmax(1) == y).double().mean().item()
print(json.dumps({"losses": losses, "loss": net.loss(output, y).item(), "accuracy": accuracy}), flush=True)
os._exit(0)
