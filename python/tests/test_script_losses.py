"""The parts of a divided batch add up to the whole, or the job says that they do not."""

import collections

import numpy
import pytest
import torch
from local_job import LocalJob, ScriptError, train, train_through_churn
from problems import Problem, assert_same, distance, samples
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset, default_collate

import gradmesh
from gradmesh_engine.step import loss_check


class ClassWeights(Problem):
    def loss(self, batch):
        return nn.CrossEntropyLoss(weight=torch.tensor([1.0, 10.0]))(self.model(batch[0]), batch[1])


class RareClass(ClassWeights):
    """The samples of the check all have the same class, so only the call of the loss shows its weights."""

    def make_loader(self):
        inputs, labels = samples()
        return DataLoader(TensorDataset(inputs, labels * (torch.arange(37) >= 8)), batch_size=8)


class Summed(Problem):
    def loss(self, batch):
        return functional.cross_entropy(self.model(batch[0]), batch[1], reduction="sum") / 4


class Tokens(Problem):
    """Its labels are in a dictionary under an unusual name, and 0 is padding."""

    def make_model(self):
        return nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, 9))

    def make_loader(self):
        tokens = torch.randint(1, 9, (37, 6)) * (torch.arange(6) < torch.randint(2, 7, (37, 1)))
        return DataLoader([{"text": row} for row in tokens], batch_size=8, shuffle=True)

    def loss(self, batch):
        text = batch["text"]
        return functional.cross_entropy(self.model(text[:, :-1]).flatten(0, 1), text[:, 1:].flatten(), ignore_index=0)


class MaskedByHand(Tokens):
    def loss(self, batch):
        text = batch["text"]
        return (self.model(text).square().mean(2) * (text != 0)).sum() / (text != 0).sum()


class MeanOfSequences(Tokens):
    """Its labels look as if tokens counted, but each sample counts the same."""

    def make_loader(self):
        texts = [sample["text"] for sample in super().make_loader().dataset]
        return DataLoader([(text, text.masked_fill(text == 0, -100)) for text in texts], batch_size=8)

    def loss(self, batch):
        losses = functional.cross_entropy(self.model(batch[0]).transpose(1, 2), batch[1], reduction="none")
        return (losses.sum(1) / (batch[1] >= 0).sum(1)).mean()


class OwnWeight(Problem):
    def loss(self, batch):
        weights = batch[0][:, 1].abs()
        if self.step is not None and self.sets_weight:
            self.step.weight = weights.sum()
        return (functional.cross_entropy(self.model(batch[0]), batch[1], reduction="none") * weights).sum() / weights.sum()

    sets_weight = True


class LateMask(Problem):
    """Its mask is full for the samples of the first check, so that any weighting fits those."""

    def make_loader(self):
        mask = (torch.rand(37, 2) < 0.5) | (torch.arange(37)[:, None] < 13) | torch.tensor([True, False])
        return DataLoader(TensorDataset(samples()[0], mask.float()), batch_size=8)

    def loss(self, batch):
        return ((self.model(batch[0]) - 1).square() * batch[1]).sum() / batch[1].sum()


class SampleWeights(LateMask):
    def make_loader(self):
        return DataLoader(TensorDataset(samples()[0], torch.rand(37, 1) + 0.1), batch_size=8)


EXACT = [ClassWeights, RareClass, LateMask, SampleWeights, Summed, Tokens, MaskedByHand, MeanOfSequences, OwnWeight]


@pytest.mark.parametrize("problem", EXACT)
def test_a_loss_is_weighted_so_that_it_equals_the_plain_loops(problem):
    result, warnings = train_through_churn(problem().script)
    assert_same(result, problem().plain())
    assert warnings == []


@pytest.mark.parametrize("problem", EXACT)
def test_micro_batches_under_plain_python_are_weighted_too(problem):
    divided = problem()
    divided.steps_options = {"micro_batch_size": 5}
    assert_same(divided.script(), problem().plain())


@pytest.mark.parametrize("problem", EXACT)
def test_few_samples_show_the_weights_of_a_large_model(problem, monkeypatch):
    monkeypatch.setattr(loss_check, "SMALL_MODEL_PARAMETERS", 0)
    result, warnings = train(problem().script, 2)
    assert_same(result, problem().plain())
    assert warnings == []


def test_the_gradients_show_a_mask_that_the_losses_of_a_large_model_in_16_bits_hide(monkeypatch):
    monkeypatch.setattr(loss_check, "SMALL_MODEL_PARAMETERS", 0)
    torch.manual_seed(0)
    model = nn.Embedding(300, 300)
    nn.init.normal_(model.weight, std=0.02)
    data = (*torch.randint(1, 300, (2, 8, 32)), torch.arange(32) < torch.tensor([[2], [3], [9], [7], [32], [25], [30], [20]]))

    def loss(tokens, labels, mask):
        return functional.cross_entropy(model(tokens).bfloat16().float().transpose(1, 2), labels, reduction="none")[mask].mean()

    (expected,) = torch.autograd.grad(loss(*data), model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    job = gradmesh.attach(model, optimizer)
    for _ in job.epochs(1):
        for step in job.steps(DataLoader(TensorDataset(*data), 8), micro_batch_size=4):
            for batch in step:
                loss(*batch).backward()
            optimizer.step()
    assert (model.weight.grad - expected).norm() < 0.01 * expected.norm()


def test_the_check_is_made_when_a_batch_is_first_divided():
    with LocalJob(Summed().script) as job:
        job.run(7).join()
        assert_same(job.finish(), Summed().plain())


def test_the_step_reports_the_summed_loss_of_the_whole_batch():
    problem = Summed()
    problem.set_up()
    first = problem.loss(next(iter(problem.loader))).item()
    with LocalJob(Summed().script, 3) as job:
        assert job.run(1).losses == [pytest.approx(first)]


class Variational(Problem):
    """Its summed loss has noise, like a variational autoencoder's. The noise cancels, so that the plain loop can be compared."""

    def make_loader(self):
        return DataLoader(TensorDataset(*samples()), batch_size=8)

    def loss(self, batch):
        code = self.model(batch[0])
        noise = torch.randn_like(code) if self.step is not None and self.step.is_trial else 0
        return ((functional.dropout(code, 0.5, isinstance(noise, torch.Tensor)) + noise) - 1).square().sum() / 20


def test_a_summed_loss_is_recognized_through_its_noise():
    result, warnings = train(Variational().script, 2)
    assert_same(result, Variational().plain())
    assert warnings == []


class InBatchNegatives(Problem):
    def loss(self, batch):
        rows = self.model(batch[0])
        return functional.cross_entropy(rows @ batch[0][:, :2].T, torch.arange(len(rows)))


class OnePairEach(InBatchNegatives):
    def make_loader(self):
        return DataLoader(TensorDataset(*samples(8)), batch_size=2)


class Mixup(Problem):
    def loss(self, batch):
        inputs, labels = batch
        return super().loss((0.7 * inputs + 0.3 * inputs[torch.randperm(len(inputs))], labels))


class LateTerm(InBatchNegatives):
    def before_epoch(self, epoch):
        self.epoch = epoch

    def loss(self, batch):
        return Problem.loss(self, batch) + super().loss(batch) if self.epoch > 0 else Problem.loss(self, batch)


class LateWeight(InBatchNegatives):
    def loss(self, batch):
        self.steps = getattr(self, "steps", 0)
        return Problem.loss(self, batch) + (self.steps > 6) * super().loss(batch)

    def after_step(self):
        self.steps += 1


class GrowingWeight(LateWeight):
    def loss(self, batch):
        self.steps = getattr(self, "steps", 0)
        return Problem.loss(self, batch) + (1e-9 if self.steps < 8 else 1) * InBatchNegatives.loss(self, batch)


class ForgottenWeight(OwnWeight):
    sets_weight = False


@pytest.mark.parametrize("problem", [LateTerm, LateWeight, GrowingWeight])
def test_a_loss_whose_parts_cease_to_add_up_stops_the_job(problem):
    with pytest.raises(ScriptError, match=r"would have to cut the script's batches.*--ranks"):
        train(problem().script, 2)
    assert train(problem().script, 1)[1] == []


@pytest.mark.parametrize("problem", [InBatchNegatives, OnePairEach, Mixup, ForgottenWeight])
def test_a_loss_whose_parts_do_not_add_up_is_computed_in_turns_and_gets_the_remedies(problem):
    result, (warning,) = train(problem().script, 2)
    # Mixup draws other numbers.
    assert problem is Mixup or distance(result, problem().plain()) < 1e-5
    assert "batches stay whole" in warning
    assert all(remedy in warning for remedy in ("--ranks", "job.all_gather", "step.weight"))
    assert train(problem().script, 1)[1] == []


def test_batch_normalization_gets_a_warning_and_the_check_leaves_its_statistics_alone():
    class Normalized(Problem):
        epochs = 1

        def make_model(self):
            return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))

    result, (warning,) = train(Normalized().script, 2)
    assert "batch normalization" in warning and "--ranks" in warning
    expected = Normalized().plain()
    for name in ("0.running_mean", "0.num_batches_tracked"):
        assert_same(result[name], expected[name])


def masking(samples):
    inputs, labels = default_collate(samples)
    return inputs * (torch.rand_like(inputs) < 0.8), labels


class Noisy(Problem):
    """Its layers, its samples and its batches are all random, but its samples do not interact."""

    def make_model(self):
        layer = nn.TransformerEncoderLayer(2, 1, 4, dropout=0.3, batch_first=True)
        return nn.Sequential(nn.Dropout(0.2), nn.Unflatten(1, (2, 2)), layer, nn.Flatten(), nn.Linear(4, 2))

    def make_loader(self):
        return DataLoader(TensorDataset(*samples()), batch_size=8, collate_fn=masking)

    def loss(self, batch):
        with torch.autocast("cpu", torch.bfloat16, enabled=self.uses_autocast):
            scores = torch.utils.checkpoint.checkpoint(self.model, batch[0], use_reentrant=False)
        return functional.cross_entropy(scores.float(), batch[1])


@pytest.mark.parametrize("uses_autocast", [False, True])
def test_noise_and_rounding_cause_no_warning(uses_autocast):
    problem = Noisy()
    problem.epochs, problem.uses_autocast = 1, uses_autocast
    assert train(problem.script, 2)[1] == []


def test_a_script_that_fails_on_the_checks_batches_still_trains():
    class FixedSize(Problem):
        def make_loader(self):
            return DataLoader(TensorDataset(*samples(36)), batch_size=12, shuffle=True)

        def loss(self, batch):
            return super().loss((batch[0].view(-1, 6, 4).flatten(0, 1), batch[1]))

    with LocalJob(FixedSize().script) as job:
        job.run(2).join()
        assert_same(job.finish(), FixedSize().plain())
    (warning,) = job.warnings
    assert "could not be checked" in warning and "failed on a batch of 8 samples with RuntimeError" in warning


class Meter:
    def __init__(self):
        self.sum, self.values = 0.0, []


@pytest.mark.parametrize("on_trainer", [False, True])
def test_the_check_leaves_the_scripts_counters_alone(on_trainer):
    def counted(is_script):
        problem = Problem()
        problem.set_up()
        seen, total, classes, meter = 0, torch.zeros(()), numpy.zeros(2), Meter()
        sums = collections.defaultdict(float)
        job = gradmesh.attach(problem.model, problem.optimizer) if is_script else None
        for _ in job.epochs(1) if job else range(1):
            for step in job.steps(problem.loader, 4) if job else ([batch] for batch in problem.loader):
                for inputs, labels in step:
                    loss = problem.loss((inputs, labels))
                    loss.backward()
                    seen += len(labels)
                    total += loss.detach() * len(labels)
                    classes += labels.bincount(minlength=2).numpy()
                    sums["loss"] += loss.item() * len(labels)
                    meter.sum += loss.item() * len(labels)
                    meter.values += labels.tolist()
                problem.optimizer.step()
                problem.optimizer.zero_grad()
        return [seen, float(total), *classes.tolist(), sums["loss"], meter.sum, *meter.values]

    actual = train(lambda: counted(True))[0] if on_trainer else counted(True)
    assert actual == pytest.approx(counted(False), abs=1e-4)
