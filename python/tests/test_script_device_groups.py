# also runs in: gpu
"""A script's device groups leave out its frozen parameters, and repeat a step whose buckets were not final."""

import pytest
import torch
from group_job import GroupJob
from problems import Problem, assert_same
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Layered(Problem):
    steps_options = {"micro_batch_size": 1}  # noqa: RUF012

    def make_model(self):
        return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 2))

    def make_loader(self):
        inputs = torch.linspace(-1, 1, 64).view(16, 4)
        return DataLoader(TensorDataset(inputs, torch.arange(16) % 2), batch_size=8)

    def before_epoch(self, epoch):
        self.epoch = epoch


class Unfreezing(Layered):
    def before_epoch(self, epoch):
        self.model[2].requires_grad_(epoch > 0)


class UnfreezingOnOneNode(Layered):
    """Only the first sample of each epoch reaches the frozen layer."""

    def before_epoch(self, epoch):
        self.model[2].requires_grad_(False)

    def loss(self, batch):
        is_first = (batch[0][:, 0] == -1).float().mean()
        if is_first:
            self.model[2].requires_grad_(True)
            (is_first * self.model[2].weight.square().sum()).backward()
            self.model[2].requires_grad_(False)
        return super().loss(batch)


class Changing(Layered):
    first_epoch = 0

    def loss(self, batch):
        super().loss(batch).backward()
        if self.epoch >= self.first_epoch:
            self.model[-1].weight.grad.data[0] = 0
        return torch.zeros((), requires_grad=True)


class ChangingLater(Changing):
    first_epoch = 1


@pytest.mark.parametrize(
    ("problem", "node_size", "repeated_steps"),
    [
        (Unfreezing, None, 1),
        pytest.param(UnfreezingOnOneNode, 2, 1, marks=pytest.mark.slow),
        pytest.param(Changing, None, 0, marks=pytest.mark.slow),
        (ChangingLater, None, 1),
    ],
)
def test_device_groups_end_like_a_plain_loop(problem, node_size, repeated_steps):
    with GroupJob(problem().script, 2 * (node_size or 1), node_size=node_size) as job:
        assert job.run(5).have_equal_states()
        assert_same(job.finish(), problem().plain())
        assert job.withdrawals == repeated_steps
