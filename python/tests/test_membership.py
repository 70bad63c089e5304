"""What makes a death and a join cheap for a script."""

import pytest
import torch
from local_job import LocalJob, train
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import gradmesh


def _model(normalizes=False):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(24, 4, sparse=True), nn.BatchNorm1d(4) if normalizes else nn.Tanh(), nn.Linear(4, 3))
    return model, torch.optim.SGD(model.parameters(), 0.5)


def _loss(model, ids):
    return nn.functional.cross_entropy(model(ids), ids % 3)


def _script(loader, normalizes=False, micro_batch_size=None):
    def script():
        model, optimizer = _model(normalizes)
        job = gradmesh.attach(model, optimizer, check=False)
        seen = []
        for _ in job.epochs(1):
            for step in job.steps(loader, micro_batch_size):
                for ids in step:
                    seen += ids.tolist()
                    _loss(model, ids).backward()
                optimizer.step()
                optimizer.zero_grad()
        return model.state_dict(), seen

    return script


def _stock(batches):
    model, optimizer = _model()
    losses = []
    for ids in batches:
        loss = _loss(model, ids)
        loss.backward()
        losses.append(loss.item())
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict(), losses


@pytest.mark.parametrize("micro_batch_size", [None, 2])
@pytest.mark.parametrize("trainers", [2, 3])
def test_survivors_compute_only_the_lost_share(trainers, micro_batch_size):
    loader = DataLoader(range(24), 12)
    with LocalJob(_script(loader, micro_batch_size=micro_batch_size), trainers) as job:
        job.kill_and_continue(1)
        assert job.trainers[0].gradients.values[-1] == 12
        state, seen = job.finish()
    torch.testing.assert_close((state, torch.tensor(job.losses)), (_stock(loader)[0], torch.tensor(_stock(loader)[1])))
    assert len(seen) == len(set(seen))


@pytest.mark.parametrize(("trainers", "settings"), [(2, {}), (3, {}), (2, {"ranks": 2})])
def test_a_continued_step_has_the_buffers_of_an_undisturbed_one(trainers, settings):
    script = _script(DataLoader(range(24), 24 // settings.get("ranks", 1)), normalizes=True)
    with LocalJob(script, trainers, **settings) as job:
        job.kill_and_continue(1)
        state, _ = job.finish()
    (expected, _), _ = train(script, trainers, **settings)
    torch.testing.assert_close(state, expected)


class _Stream(IterableDataset):
    def __len__(self):
        return 24

    def __iter__(self):
        return iter(range(24))


@pytest.mark.parametrize(("steps", "uses_step", "restarts"), [(2, False, 0), (2, True, 1), (4, False, 1), (6, False, 1)])
def test_a_joiner_that_has_read_ahead_restarts_only_if_it_cannot_skip_steps(steps, uses_step, restarts):
    loader = DataLoader(_Stream(), 4)

    def script():
        model, optimizer = _model()
        job = gradmesh.attach(model, optimizer, check=False)
        for _ in job.epochs(2, max_steps=100):
            for number, step in enumerate(job.steps(loader), job.step if uses_step else 0):
                assert number == step.number or not uses_step
                for ids in step:
                    _loss(model, ids).backward()
                optimizer.step()
                optimizer.zero_grad()
        return model.state_dict()

    with LocalJob(script) as job:
        job.run(2).join_after_reading_ahead(steps)
        assert job.run(1).have_equal_states()
        job.kill(0)
        torch.testing.assert_close(job.finish(), _stock([*loader, *loader])[0])
    assert job.restarts == restarts
