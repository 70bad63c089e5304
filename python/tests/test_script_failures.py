"""An exception in the inner loop leaves a state to save only if the parameters are those from before that loop."""

import pytest
import torch
from local_job import train

import gradmesh


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("perturbation", [0, 0.1])
@pytest.mark.parametrize("rows", [10, 10_000])
def test_a_perturbation_that_begins_in_a_later_epoch_is_found(dtype, perturbation, rows):
    def script():
        model = torch.nn.Sequential(torch.nn.Embedding(rows, 8), torch.nn.Linear(8, 2)).to(dtype)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        job = gradmesh.attach(model, optimizer)
        for _ in job.epochs(3):
            for step in job.steps(torch.utils.data.DataLoader(range(8), 2)):
                for batch in step:
                    model(batch).mean().backward()
                    if step.number == 10:
                        model[0].weight.data[5] += perturbation
                        can_undo = job.runner._passes.can_undo()
                optimizer.step()
                optimizer.zero_grad()
        return can_undo

    assert train(script)[0] == (perturbation == 0)
