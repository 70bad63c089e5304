"""Takes the first steps of a long epoch, and prints their memory and time. With --stock it is an ordinary loop."""

import argparse
import itertools
import json
import resource
import time

import torch
from torch.utils.data import DataLoader, RandomSampler

parser = argparse.ArgumentParser()
parser.add_argument("--samples", type=int, required=True)
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--shuffle", action="store_true")
parser.add_argument("--stock", action="store_true")
args = parser.parse_args()


class Numbers:
    def __len__(self):
        return args.samples

    def __getitems__(self, indices):
        return torch.tensor(indices[:])[:, None] / args.samples


def peak_megabytes():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def steps():
    if args.stock:
        yield from zip(itertools.islice(loader, args.steps))
        return
    import gradmesh

    job = gradmesh.attach(model, optimizer)
    for _ in job.epochs(1, max_steps=args.steps):
        yield from job.steps(loader)


model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = DataLoader(Numbers(), 8192, sampler=RandomSampler(Numbers(), replacement=not args.shuffle), collate_fn=torch.as_tensor)
before, started, first_step = peak_megabytes(), time.process_time(), None
for step in steps():
    for batch in step:
        model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    first_step = first_step or time.process_time() - started
print("figures", json.dumps({"megabytes": peak_megabytes() - before, "seconds": first_step}))
