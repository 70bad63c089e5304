"""With `--ranks N`, a script gets the result of N processes on any number of trainers."""

import pytest
import torch
from local_job import ScriptError, train, train_through_churn
from problems import Problem, assert_same, distance, samples
from processes import under_torchrun
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset


class Contrastive(Problem):
    """It has dropout, batch normalization and in-batch negatives."""

    def __init__(self, dropout, count=48):
        self.dropout, self.count = dropout, count

    def make_model(self):
        return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Dropout(self.dropout), nn.Linear(8, 4))

    def make_loader(self):
        return DataLoader(TensorDataset(*samples(self.count)), batch_size=4, shuffle=True)

    def loss(self, batch):
        return functional.cross_entropy(self.model(batch[0]) @ batch[0].T, torch.arange(len(batch[0])))


@pytest.mark.parametrize("trainers", [1, 2, 3, 5])
def test_the_result_is_that_of_distributed_data_parallel(trainers):
    result, warnings = train(Contrastive(0).script, trainers, ranks=4)
    assert_same(result, under_torchrun(Contrastive(0).distributed, 4))
    assert warnings == []


@pytest.mark.parametrize("count", [48, 42])
def test_dropout_is_the_same_with_any_number_of_trainers_and_through_churn(count):
    problem = Contrastive(0.3, count)
    alone = problem.script(ranks=4)
    assert distance(alone, Contrastive(0, count).script(ranks=4)) > 1e-2
    for trainers in (1, 2, 3):
        assert_same(train_through_churn(problem.script, trainers, ranks=4)[0], alone)


def test_each_batch_has_its_own_random_numbers():
    class Drawing(Contrastive):
        def loss(self, batch):
            self.numbers.append(torch.rand(()).item())
            return super().loss(batch)

    problem = Drawing(0)
    problem.numbers = []
    problem.script(ranks=4)
    assert len(set(problem.numbers)) == len(problem.numbers) == 36


def test_plain_python_takes_the_ranks_from_the_environment(monkeypatch):
    expected = under_torchrun(Contrastive(0).distributed, 2)
    monkeypatch.setenv("GRADMESH_RANKS", "2")
    assert_same(Contrastive(0).script(), expected)


def test_a_batch_is_never_cut():
    problem = Contrastive(0)
    problem.steps_options = {"micro_batch_size": 2}
    with pytest.raises(ScriptError, match="a batch is never cut"):
        train(problem.script, ranks=2)
