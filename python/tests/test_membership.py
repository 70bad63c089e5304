"""What makes a death and a join cheap for a script."""

import pytest
import torch
from local_job import LocalJob, train
from torch import nn
from torch.utils.data import DataLoader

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


def _stock(loader):
    model, optimizer = _model()
    losses = []
    for ids in loader:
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
