"""A script delivers its gradients during the backward pass, delivers no others, and still ends like a plain loop."""

import weakref

import pytest
import receiver
import torch
from local_job import LocalJob, train, train_through_churn
from problems import Problem, assert_same
from receiver import counting_early_deliveries
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

import gradmesh


class InMicroBatches(Problem):
    steps_options = {"micro_batch_size": 2}  # noqa: RUF012


class Hooked(Problem):
    def make_model(self):
        def halve(parameter):
            parameter.grad.mul_(0.5)

        model = super().make_model()
        model[2].weight.register_post_accumulate_grad_hook(halve)
        model[0].weight.register_hook(lambda gradient: 3 * gradient)
        return model


class WithUnusedHead(Problem):
    def make_model(self):
        model = super().make_model()
        model[2].unused = nn.Linear(8, 8)
        return model

    def make_optimizer(self):
        return torch.optim.AdamW(self.model.parameters(), 0.01, weight_decay=0.5)


class TwoPasses(InMicroBatches):
    """The second pass starts in the middle of the run."""

    def before_epoch(self, epoch):
        self.epoch = epoch

    def loss(self, batch):
        if self.epoch > 0:
            self.model(batch[0]).square().mean().backward()
        return super().loss(batch)


class Reentrant(Problem):
    """Each use of the last layer has a backward pass of its own."""

    def loss(self, batch):
        hidden = self.model[:2](batch[0])
        outputs = [checkpoint(self.model[2], inputs, use_reentrant=True) for inputs in (hidden, hidden.square())]
        return functional.cross_entropy(sum(outputs), batch[1])


@pytest.mark.parametrize(
    ("problem", "withdrawals"), [(InMicroBatches, 0), (Hooked, 0), (WithUnusedHead, 0), (TwoPasses, 1), (Reentrant, 1)]
)
def test_gradients_leave_during_the_backward_pass_of_every_step(problem, withdrawals):
    with LocalJob(counting_early_deliveries(problem().script), 2) as job:
        result, early_steps = job.finish()
        assert (early_steps, job.withdrawals) == (job.step, withdrawals)
    assert_same(result, problem().plain())


class Changing(InMicroBatches):
    """Changes a gradient after the backward pass, in a way that PyTorch does not record."""

    def loss(self, batch):
        super().loss(batch).backward()
        self.model[2].weight.grad.data[0] = 0
        return torch.zeros((), requires_grad=True)


def test_a_gradient_that_changes_after_it_was_sent_is_delivered_again_once():
    with LocalJob(Changing().script, 2) as job:
        assert_same(job.finish(), Changing().plain())
        assert job.withdrawals == 1


class Uneven(InMicroBatches):
    """Its small tensors lie between large ones, frozen ones, and ones with another memory format."""

    def make_model(self):
        convolution = nn.Conv2d(2, 3, (2, 1)).to(memory_format=torch.channels_last)
        small = [nn.Linear(7, 7) for _ in range(6)]
        small[2].bias.requires_grad_(False)
        wide = [nn.Linear(3, 131), nn.Linear(131, 131), nn.Linear(131, 7)]
        return nn.Sequential(nn.Unflatten(1, (2, 2, 1)), convolution, nn.Flatten(), *wide, nn.Tanh(), *small)


@pytest.mark.parametrize("micro_batch_size", [None, 1])
def test_the_bits_do_not_depend_on_the_buckets(monkeypatch, micro_batch_size):
    monkeypatch.setattr(Uneven, "steps_options", {"micro_batch_size": micro_batch_size})
    results = []
    for count in (1, 100, 10**6):
        monkeypatch.setitem(receiver.BUCKETS, "count", count)
        results.append(train(Uneven().script, 2)[0])
    torch.testing.assert_close(results[1:], [results[0]] * 2, rtol=0, atol=0)
    assert_same(results[0], Uneven().plain())


def test_a_tiny_gradient_that_is_scaled_through_data_is_noticed_in_a_bucket_of_large_ones():
    def script():
        model = nn.ParameterList(torch.zeros(512) for _ in range(32))
        optimizer = torch.optim.SGD(model.parameters(), 1)
        job = gradmesh.attach(model, optimizer, check=False)
        for _ in job.epochs(1):
            for step in job.steps(DataLoader(range(2), 2)):
                for _ in step:
                    sum(own.sum() * (2**-40 if index == 17 else 1) for index, own in enumerate(model)).backward()
                    model[17].grad.data.mul_(2)
                optimizer.step()
        return model[17].unique().tolist()

    assert train(script, 2)[0] == [-(2**-39)]


def test_the_bits_do_not_depend_on_whether_a_trainer_has_learnt_the_scripts_passes():
    with LocalJob(TwoPasses().script, 2) as job:
        saved = job.run(8).checkpoint()
        expected = job.finish()
    with LocalJob(TwoPasses().script, 2, saved) as job:
        torch.testing.assert_close(job.finish(), expected, rtol=0, atol=0)


def test_a_parameter_is_delivered_only_while_it_is_not_frozen():
    class Alternating(Problem):
        def before_epoch(self, epoch):
            self.model[0].requires_grad_(epoch == 1)

    with LocalJob(Alternating().script, 2) as job:
        assert ["0.weight" in job.run(5).trainers[0].receiver.delivered for _ in range(3)] == [False, True, False]
        assert_same(job.finish(), Alternating().plain())


class Table(InMicroBatches):
    def make_model(self):
        return nn.Sequential(nn.Embedding(100, 4, sparse=True), nn.Linear(4, 2))

    def make_loader(self):
        # The last batch leaves a trainer without samples.
        return DataLoader(TensorDataset(torch.arange(33) // 2, torch.arange(33) % 2), batch_size=8)


def test_a_sparse_gradient_is_delivered_as_its_distinct_rows():
    with LocalJob(Table().script, 2) as job:
        assert job.run(1).trainers[0].receiver.delivered["0.weight"]["rows"] == 2
    assert_same(train_through_churn(Table().script)[0], Table().plain())


def test_sparse_and_dense_gradients_of_one_parameter_add_up():
    class Mixed(Table):
        def make_optimizer(self):
            return torch.optim.SGD(self.model.parameters(), 0.1)

        def loss(self, batch):
            self.model[0].sparse = bool(batch[0][0] % 3)
            return super().loss(batch)

    assert_same(train(Mixed().script, 2)[0], Mixed().plain())


def test_the_mean_gradient_takes_the_memory_of_the_trainers_own_unless_the_script_has_kept_that():
    ways_to_keep = [torch.clone, lambda gradient: gradient, lambda gradient: gradient.data[:]]

    def script():
        torch.manual_seed(0)
        model, inputs = nn.Linear(512, 512, bias=False), torch.randn(4 * len(ways_to_keep), 512)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        job, reused = gradmesh.attach(model, optimizer), []
        for _ in job.epochs(1):
            for step in job.steps(DataLoader(inputs, 4)):
                for x in step:
                    model(x).sum(1).mean().backward()
                    kept, own = ways_to_keep[step.number](model.weight.grad), x.mean(0)
                    storage = weakref.ref(model.weight.grad.untyped_storage())
                reused.append(model.weight.grad.untyped_storage() is storage())
                torch.testing.assert_close(kept[0], own)
                torch.testing.assert_close(model.weight.grad, inputs.split(4)[step.number].mean(0).expand(512, 512))
                optimizer.step()
        return reused

    with LocalJob(script, 2) as job:
        assert job.finish() == [True, False, False]
