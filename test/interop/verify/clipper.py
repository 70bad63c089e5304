"""Attaches an adaptive clipper whose state_dict() leaves out its history."""

import statistics

import torch
from common import WRONG, setup
from torch.nn.functional import cross_entropy

import gradmesh


class Clipper:
    def __init__(self):
        self.factor, self.norms = 0.5, []

    def __call__(self, parameters):
        self.norms.append(torch.nn.utils.get_total_norm([parameter.grad for parameter in parameters]).item())
        torch.nn.utils.clip_grad_norm_(parameters, self.factor * statistics.mean(self.norms))

    def state_dict(self):
        return {"factor": self.factor} if WRONG else {"factor": self.factor, "norms": self.norms}

    def load_state_dict(self, state):
        vars(self).update(state)


model, optimizer, loader = setup()
clipper = Clipper()
job = gradmesh.attach(model, optimizer, clipper)
for _epoch in job.epochs(2):
    for step in job.steps(loader):
        for x, y in step:
            cross_entropy(model(x), y).backward()
        clipper(list(model.parameters()))
        optimizer.step()
        optimizer.zero_grad()
