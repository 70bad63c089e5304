"""A run that release 0.4.0 has begun keeps that release's steps and state, because its trainers may still take part."""

import torch
from local_job import LocalJob
from torch import nn
from torch.utils.data import DataLoader

import gradmesh
from gradmesh_engine.script.objects import packing


def test_an_earlier_run_starts_each_step_without_gradients_and_stores_no_new_keys():
    def script():
        model = nn.ModuleList([nn.Linear(2, 1), nn.Linear(2, 1)])
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        job, unreached = gradmesh.attach(model, optimizer), []
        for _ in job.epochs(1):
            for step in job.steps(DataLoader(torch.ones(16, 2), 4)):
                optimizer.param_groups[0]["lr"] *= 0.9
                for inputs in step:
                    model[step.number % 2](inputs).mean().backward()
                unreached.append(model[1 - step.number % 2].bias.grad)
                optimizer.step()
                optimizer.zero_grad(set_to_none=False)
        return unreached

    with LocalJob(script, 2, scriptFormat=2) as job:
        job.run(2).kill()
        state = packing.unpack(job.checkpoint()["optimizer"])
        assert set(state) <= {"position", "isInEpoch", "isAsynchronous", "objects", "optimized", "frozen", "course", "randomness"}
        assert job.finish() == [None] * 4
