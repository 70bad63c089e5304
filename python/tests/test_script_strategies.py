"""A script under local or asynchronous steps follows the job's progress, and ends on the job's final model."""

import pytest
import torch
from local_job import LocalJob, _replies
from torch.utils.data import DataLoader

import gradmesh

EPOCHS, EPOCH_STEPS, BATCH = 4, 5, 2
STEPS = EPOCHS * EPOCH_STEPS
MERGED = 7.0


def rate_at(step):
    return 1 - step / STEPS


def descend(uses_closure=False):
    """The gradient of the only weight is always 1."""
    model = torch.nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), 1, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, rate_at)
    scaler = torch.amp.GradScaler("cpu", enabled=not uses_closure)
    loader = DataLoader(torch.ones(EPOCH_STEPS * BATCH, 1), BATCH)
    job = gradmesh.attach(model, optimizer, scheduler, scaler, check=False)
    weights, epochs = [], set()
    for epoch in job.epochs(EPOCHS):
        for step in job.steps(loader):

            def compute(step=step, epoch=epoch):
                for x in step:
                    scaler.scale(model(x).mean()).backward()
                    epochs.add(epoch)

            if uses_closure:
                optimizer.step(closure=compute)
            else:
                compute()
                scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            scheduler.step()
            weights.append(model.weight.item())
        job.score(model.weight.item())
    return weights, epochs


def ask(trainer, method, **fields):
    trainer.request(method, **fields)
    return _replies([trainer])[0]


def step_at(trainer, job_step):
    """Returns the reply to an asynchronous step, and what that has delivered for the weight."""
    batch = dict(epoch=0, start=0, end=1, upcomingShares=[])
    reply = ask(trainer, "step", batch=batch, index=0, pieces=1, isMain=True, jobStep=job_step)
    return reply, trainer.gradients.values[0].item()


@pytest.mark.parametrize("uses_closure", [False, True])
def test_a_slow_script_skips_to_the_jobs_step_without_moving_its_model(uses_closure):
    with LocalJob(lambda: descend(uses_closure), volatile=True) as job:
        (trainer,) = job.trainers
        for job_step, momentum in [(2, 1), (11, 1.5)]:
            reply, change = step_at(trainer, job_step)
            assert reply["decisions"]["step"] == job_step + 1
            assert change == pytest.approx(-momentum * rate_at(job_step))
        trainer.parameters.values[0] = MERGED
        path = str(job.folder / "model.safetensors")
        reply = ask(trainer, "export", path=path, metadata={}, parameters=trainer.parameters.place, jobStep=STEPS)
        weights, epochs = torch.load(job.folder / "result.pt")
    assert weights[12:] == [MERGED] * (STEPS - 12)
    assert epochs == set(range(EPOCHS))
    assert reply["finalScore"]["value"] == MERGED


@pytest.mark.parametrize("uses_closure", [False, True])
def test_a_strategy_with_its_own_rule_gets_the_gradient_at_the_jobs_rate(uses_closure):
    with LocalJob(lambda: descend(uses_closure), volatile=True, sendsGradients=True) as job:
        reply, gradient = step_at(job.trainers[0], 7)
    assert (gradient, reply["rate"]) == pytest.approx((1, rate_at(7)))


def end_round(job):
    """Takes a step that ends a round, and returns the script's decisions."""
    step_at(job.trainers[0], None)
    progress = dict(step=0, epoch=0)
    return ask(job.trainers[0], "update", rate=0, denominator=1, gradients="device", progress=progress, endsRound=True)["decisions"]


def test_the_last_step_of_a_round_waits_for_its_merge():
    with LocalJob(descend, hasLocalSteps=True) as job:
        assert end_round(job)["awaitsMerge"]


def test_the_code_after_the_last_local_step_sees_the_merged_model():
    with LocalJob(descend, hasLocalSteps=True) as job:
        (trainer,) = job.run().trainers
        assert job.decisions["awaitsMerge"]
        state = job.checkpoint()
        state["parameters"][0] = MERGED
        trainer.load(state)
        decisions = ask(trainer, "update", rate=0, denominator=0, gradients="device", isMain=True)["decisions"]
        assert (decisions["awaitsMerge"], decisions["score"]["value"]) == (False, MERGED)
        weights, _ = job.finish()
    assert weights[STEPS - 1 :] == [MERGED]
