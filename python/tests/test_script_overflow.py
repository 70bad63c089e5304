"""A script's loss scaler learns of an overflow although a codec cannot carry it."""

import pytest
import torch
from local_job import LocalJob
from torch import nn
from torch.utils.data import DataLoader

import gradmesh


class _JobWithCodec(LocalJob):
    def _update(self):
        floats = sum(tensor["size"] for tensor in self.trainers[0].description["parameters"])
        for trainer in self.trainers:
            gradients = trainer.gradients.values[:floats]
            assert self.sums_by_tensor or gradients.isfinite().all(), "error feedback would keep these values"
            gradients.nan_to_num_(0, 0, 0)
        return super()._update()


def _train(is_stock=False):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(12, 2, sparse=not is_stock), nn.Linear(2, 1))
    optimizer, scaler = torch.optim.SGD(model.parameters(), 0.1), torch.amp.GradScaler("cpu")
    loader = DataLoader(range(12), 4)
    job = None if is_stock else gradmesh.attach(model, optimizer, scaler, check=False)
    for _ in range(1) if is_stock else job.epochs(1):
        for step in [[ids] for ids in loader] if is_stock else job.steps(loader):
            for ids in step:
                scaler.scale((model(ids).flatten() * torch.where(ids == 7, 1e36, 1)).mean()).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    return model.state_dict(), scaler.get_scale()


@pytest.mark.parametrize("by_tensor", [True, False])
def test_all_trainers_skip_a_step_that_overflows_on_one(by_tensor):
    expected = _train(is_stock=True)
    assert expected[1] == 2**15
    with _JobWithCodec(_train, 2) as job:
        job.sums_by_tensor = by_tensor
        torch.testing.assert_close(job.finish(), expected)
