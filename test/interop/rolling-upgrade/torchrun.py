"""Continues from its own files after a restart. It waits before the epochs that the test has not allowed yet."""

import json
import time
from pathlib import Path

import torch
import torch.distributed as dist
from common import EPOCHS, is_allowed, save_epoch, summarize

dist.init_process_group("gloo")
torch.manual_seed(0)
inputs = torch.randn(24, 4).chunk(dist.get_world_size())[dist.get_rank()]
model = torch.nn.Linear(4, 1)
first = len(list(Path("out").glob("*.pt")))
if first > 0:
    model.load_state_dict(torch.load(f"out/{first - 1}.pt"))
parallel = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
for epoch in range(first, EPOCHS):
    while not is_allowed(epoch):
        time.sleep(0.1)
    torch.nn.functional.mse_loss(parallel(inputs), inputs.sum(1, keepdim=True)).backward()
    optimizer.step()
    optimizer.zero_grad()
    if dist.get_rank() == 0:
        save_epoch(epoch, model)
    dist.barrier()
    assert Path(f"out/{epoch}.pt").exists()
    print("saved epoch", epoch)
if dist.get_rank() == 0:
    Path("weights.json").write_text(json.dumps(summarize()))
dist.destroy_process_group()
