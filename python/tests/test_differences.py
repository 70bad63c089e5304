"""A difference counts in any one tensor's gradient and in the loss, unless rounding explains it."""

import pytest
import torch
from local_job import train
from problems import Problem, assert_same
from torch import nn

from gradmesh_engine.script.step import StepRunner
from gradmesh_engine.step.differences import bias_scales, rounding_explains


def test_the_size_of_a_gradient_does_not_matter():
    gradient = torch.linspace(1, 2, 50)
    for size in (1e-30, 1, 1e30):
        assert rounding_explains(size * gradient, size * gradient * (1 + 1e-6), 1e-3)
        assert not rounding_explains(size * gradient, size * gradient * 1.01, 1e-3, repeated=size * gradient * (1 + 1e-5), total=1e6 * size)
    assert not rounding_explains(gradient, gradient / 0, 1e-3)
    assert rounding_explains(gradient.to_sparse(), gradient, 1e-3)


def test_a_gradient_of_rounding_errors_is_explained_by_its_layer_or_by_a_repetition():
    whole, parts, repeated = 1e-9 * torch.randn(3, 8, generator=torch.Generator().manual_seed(0))
    assert not rounding_explains(whole, parts, 1e-3)
    assert rounding_explains(whole, parts, 1e-3, scale=bias_scales([(8, 4), (8,)], [0.1, 1e-9])[1])
    assert rounding_explains(whole, parts, 1e-3, repeated=repeated, total=1)


class Head(Problem):
    """It has a second head, whose share of the gradients' norm is a millionth."""

    def make_model(self):
        model = super().make_model()
        model.register_parameter("head", nn.Parameter(torch.randn(4, 3)))
        return model

    def loss(self, batch):
        return super().loss(batch) + 1e-6 * self.term(batch[0] @ self.model.head)

    def term(self, rows):
        return rows.square().mean()


class CoupledHead(Head):
    def term(self, rows):
        return rows.mean(0).square().sum()


class Shifted(Head):
    """A softmax ignores a shift, so the head's gradient is 0 apart from rounding."""

    def loss(self, batch):
        return nn.functional.cross_entropy(self.model(batch[0]) + (batch[0] @ self.model.head).sum(1, keepdim=True), batch[1])


class CoupledLoss(Problem):
    def loss(self, batch):
        return super().loss(batch) + batch[0].mean(0).square().sum()


@pytest.mark.parametrize(("problem", "subject"), [(CoupledHead, "in 'head'"), (CoupledLoss, "the loss of 8 samples differs")])
def test_a_small_difference_is_named(problem, subject):
    _, (warning,) = train(problem().script, 2)
    assert subject in warning


@pytest.mark.parametrize(("problem", "count"), [(Head, 3), (Shifted, 4)])
def test_a_small_gradient_that_adds_up_costs_at_most_one_trial(problem, count, monkeypatch):
    trials, run_trial = [], StepRunner._run_trial
    monkeypatch.setattr(StepRunner, "_run_trial", lambda *args: trials.append(1) or run_trial(*args))
    divided = problem()
    divided.steps_options = {"micro_batch_size": 5}
    assert_same(divided.script(), problem().plain())
    assert len(trials) <= count + 3
    assert train(problem().script, 2)[1] == []
