"""Counts in its weights how often each sample was applied. script.ts creates the files that give a host a fault."""

import errno
import socket
import sys
import time
from pathlib import Path

import torch

import gradmesh

BATCH = 64
# The simulated GPU has room for a third of a batch, and not for half of one.
FITS = 24
bad_disk = Path(sys.argv[1]) / f"{socket.gethostname()}-bad-disk"


class Samples:
    def __len__(self):
        return 400 * BATCH

    def __getitem__(self, index):
        if bad_disk.exists():
            raise OSError(errno.EIO, "Input/output error")
        return index


model = torch.nn.ParameterDict({"counts": torch.zeros(len(Samples()))})
optimizer = torch.optim.SGD(model.parameters(), lr=BATCH)
loader = torch.utils.data.DataLoader(Samples(), BATCH, shuffle=True, num_workers=1)
job = gradmesh.attach(model, optimizer)
for _ in job.epochs(10_000):
    for step in job.steps(loader):
        for indices in step:
            time.sleep(0.01 * len(indices))
            (-model["counts"][indices].mean()).backward()
            if len(indices) > FITS:
                raise torch.OutOfMemoryError("CUDA out of memory")
        optimizer.step()
        optimizer.zero_grad()
