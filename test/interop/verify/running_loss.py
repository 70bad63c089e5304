"""Logs a smoothed loss that it has not attached. It computes in bfloat16."""

import torch
from common import WRONG, State, setup
from torch.nn.functional import cross_entropy

import gradmesh


def main():
    model, optimizer, loader = setup()
    meter = State(smoothed=0.0)
    job = gradmesh.attach(model, optimizer, *[] if WRONG else [meter])
    for _epoch in job.epochs(1):
        for step in job.steps(loader, micro_batch_size=4):
            for x, y in step:
                with torch.autocast("cpu", torch.bfloat16):
                    loss = cross_entropy(model(x), y)
                loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            meter.smoothed = 0.9 * meter.smoothed + 0.1 * step.loss
            job.log({"smoothed": meter.smoothed})


main()
