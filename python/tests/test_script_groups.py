"""An optimizer may get further parameters during a stage. The engine reads this file to find that out, so it has only this script."""

import torch
from local_job import train_through_churn
from problems import Problem, assert_same

import gradmesh


def unfreeze(optimizer, layer):
    optimizer.add_param_group({"params": layer.requires_grad_(True).parameters(), "lr": 0.05})


def script(is_script=True):
    problem = Problem()
    problem.set_up()
    problem.model[0].requires_grad_(False)
    optimizer = torch.optim.SGD(problem.model[2].parameters(), 0.1, momentum=0.9)
    job = gradmesh.attach(problem.model, optimizer) if is_script else None
    for epoch in job.epochs(3) if job else range(3):
        if epoch == 1:
            unfreeze(optimizer, problem.model[0])
        for step in job.steps(problem.loader) if job else ([batch] for batch in problem.loader):
            for batch in step:
                problem.loss(batch).backward()
            optimizer.step()
            optimizer.zero_grad()
    return problem.result()


def test_a_job_resumes_in_the_epoch_that_has_added_a_group():
    result, warnings = train_through_churn(script)
    assert_same(result, script(is_script=False))
    assert_same(script(), result)
    assert warnings == []
