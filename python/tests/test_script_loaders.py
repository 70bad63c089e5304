"""A script's own seeds decide its random numbers, and its own loader reads its samples."""

import os
import random
import signal

import numpy
import pytest
import torch
from local_job import ScriptError, train, train_through_churn
from problems import Problem, assert_same, distance, samples
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset, WeightedRandomSampler, get_worker_info


def with_loader(make_loader, rebuilds=False):
    class WithLoader(Problem):
        def make_loader(self):
            return make_loader(0)

        def before_epoch(self, epoch):
            if rebuilds:
                self.loader = make_loader(epoch)

    return WithLoader()


def dataset():
    return TensorDataset(*samples())


def seeded(seed):
    return torch.Generator().manual_seed(seed)


class Buckets:
    """A batch sampler with batches of several sizes, which it shuffles with the generators of Python and NumPy."""

    def __iter__(self):
        batches = [part.tolist() for part in numpy.split(numpy.random.permutation(37), [3, 12, 14, 25])]
        random.shuffle(batches)
        return iter(batches)


def bucketed(_epoch):
    random.seed(1)
    numpy.random.seed(2)
    return DataLoader(dataset(), batch_sampler=Buckets())


class Scaling(DataLoader):
    def __iter__(self):
        for inputs, labels in super().__iter__():
            yield inputs / 2, labels


class Prefetching:
    """A wrapper that reads one batch ahead, as timm's PrefetchLoader does."""

    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        waiting = None
        for inputs, labels in self.loader:
            if waiting is not None:
                yield waiting
            waiting = (inputs - 1, labels)
        yield waiting


class OpenedInWorkers(Dataset):
    def __len__(self):
        return 37

    def __getitem__(self, index):
        return self.opened[index]


def open_dataset(_worker):
    get_worker_info().dataset.opened = dataset()


class Batched(TensorDataset):
    def __getitems__(self, indices):
        inputs, labels = self[torch.tensor(indices)]
        return list(zip(inputs * 3, labels, strict=True))


class Stream(IterableDataset):
    def __iter__(self):
        return iter(dataset())


LOADERS = {
    "generator": lambda _: DataLoader(dataset(), 8, shuffle=True, generator=seeded(3)),
    "weighted sampler": lambda _: DataLoader(dataset(), 8, sampler=WeightedRandomSampler(torch.arange(1, 38), 37, generator=seeded(4))),
    "batch sampler": bucketed,
    "drop_last": lambda _: DataLoader(dataset(), 8, shuffle=True, drop_last=True),
    "workers": lambda _: DataLoader(dataset(), 8, shuffle=True, num_workers=2),
    "persistent workers": lambda _: DataLoader(dataset(), 8, shuffle=True, num_workers=1, persistent_workers=True),
    "subclass": lambda _: Scaling(dataset(), 8, shuffle=True),
    "wrapper": lambda _: Prefetching(DataLoader(dataset(), 8, shuffle=True)),
    "wrapper with workers": lambda _: Prefetching(Scaling(dataset(), 8, shuffle=True, num_workers=1)),
    "worker_init_fn": lambda _: DataLoader(OpenedInWorkers(), 8, num_workers=1, worker_init_fn=open_dataset),
    "__getitems__": lambda _: DataLoader(Batched(*samples()), 8, shuffle=True),
    "stream": lambda _: DataLoader(Stream(), 8),
    "stream in a subclass": lambda _: Scaling(Stream(), 8),
}


@pytest.mark.parametrize("name", LOADERS)
def test_a_loader_gives_the_batches_of_a_plain_loop(name):
    problem = with_loader(LOADERS[name])
    expected = problem.plain()
    assert_same(problem.script(), expected)
    assert_same(train_through_churn(problem.script)[0], expected)


@pytest.mark.parametrize("seed_of", [lambda epoch: 10 + epoch, lambda epoch: 10])
def test_a_loader_that_is_seeded_anew_in_each_epoch_gives_the_plain_loops_order(seed_of):
    problem = with_loader(lambda epoch: DataLoader(dataset(), 8, shuffle=True, generator=seeded(seed_of(epoch))), rebuilds=True)
    assert_same(train_through_churn(problem.script)[0], problem.plain())


def test_random_numbers_that_only_the_main_trainer_draws_do_not_change_the_order():
    class Sampling(Problem):
        def after_step(self):
            if self.job is not None and self.job.is_main:
                torch.rand(3)

    assert_same(train_through_churn(Sampling().script)[0], Sampling().plain())


class Pretrained(Problem):
    """Only its order of samples or its dropout can depend on its seed."""

    def __init__(self, seed, dropout):
        self.seed, self.dropout = seed, dropout

    def make_model(self):
        with torch.random.fork_rng([]):
            torch.manual_seed(0)
            return nn.Sequential(nn.Dropout(self.dropout), nn.Linear(4, 2))

    def make_loader(self):
        return DataLoader(dataset(), 8, shuffle=self.dropout == 0)


@pytest.mark.parametrize("dropout", [0, 0.3])
def test_the_scripts_seed_counts_unless_the_job_has_one(dropout):
    def result(own_seed, **settings):
        return train(Pretrained(own_seed, dropout).script, **settings)[0]

    assert distance(result(1), result(2)) > 1e-3
    assert distance(result(1), Pretrained(1, dropout).script()) == 0
    assert distance(result(1, ownSeed=False, seed=7), result(2, ownSeed=False, seed=7)) == 0
    assert distance(result(1, ownSeed=False, seed=7), result(1, ownSeed=False, seed=8)) > 1e-3


def test_random_transforms_do_not_depend_on_trainers_or_workers():
    class Augmented(TensorDataset):
        def __getitem__(self, index):
            inputs, label = super().__getitem__(index)
            return inputs + torch.randn(4) * random.random() * numpy.random.rand(), label

    def problem(workers):
        return with_loader(lambda _: DataLoader(torch.utils.data.Subset(Augmented(*samples()), range(37)), 8, num_workers=workers))

    alone = problem(0).script()
    assert distance(alone, with_loader(lambda _: DataLoader(dataset(), 8)).plain()) > 1e-3
    assert_same(train(problem(2).script, 3)[0], alone)


def test_workers_are_started_once_in_each_epoch_and_each_sample_is_read_once(tmp_path):
    class Logged(TensorDataset):
        def __getitem__(self, index):
            with open(tmp_path / f"{os.getpid()}", "a") as file:
                file.write(".")
            return super().__getitem__(index)

    train(with_loader(lambda _: DataLoader(Logged(*samples()), 8, num_workers=1)).script)
    # The trainers compare 13 samples in each epoch, which they read twice in the first.
    assert sorted(len(file.read_text()) for file in tmp_path.iterdir()) == [13, 13, 13, 13, 37, 37, 37]


def test_a_worker_that_dies_is_replaced(tmp_path):
    class Fragile(TensorDataset):
        def __getitem__(self, index):
            if index == 22 and get_worker_info() is not None and not (tmp_path / "killed").exists():
                (tmp_path / "killed").touch()
                os.kill(os.getpid(), signal.SIGKILL)
            return super().__getitem__(index)

    result, _ = train(with_loader(lambda _: DataLoader(Fragile(*samples()), 8, num_workers=1, timeout=0)).script)
    assert (tmp_path / "killed").exists()
    assert_same(result, with_loader(lambda _: DataLoader(dataset(), 8)).plain())


def test_the_script_can_use_its_loader_between_steps():
    class Validating(Problem):
        def make_loader(self):
            return DataLoader(dataset(), 8)

        def after_step(self):
            assert sum(len(labels) for _, labels in self.loader) == 37

    assert_same(train(Validating().script, 2)[0], Validating().plain())


class Repeating(DataLoader):
    def __iter__(self):
        for batch in super().__iter__():
            yield from (batch, batch)


class Unrepeatable(torch.utils.data.Sampler):
    def __iter__(self):
        return iter(random.Random().sample(range(37), 37))


@pytest.mark.parametrize(
    ("make_loader", "message"),
    [
        (lambda _: Repeating(dataset(), 8), "Repeating yields more or other batches than its batch sampler gives"),
        (lambda _: DataLoader(dataset(), 8, sampler=Unrepeatable()), "gives another order each time"),
        (lambda _: DataLoader(dataset(), None), "needs a batch_size or a batch_sampler"),
        (lambda _: DataLoader(dataset(), 8, sampler=torch.utils.data.DistributedSampler(dataset(), 2, 0)), "only one rank's share"),
    ],
)
def test_a_loader_that_trainers_cannot_share_is_refused(make_loader, message):
    with pytest.raises(ScriptError, match=message):
        train(with_loader(make_loader).script, 2)


def test_a_trainer_that_never_gets_a_sample_follows_the_order():
    class Single(Problem):
        def make_loader(self):
            return DataLoader(TensorDataset(*samples(5)), batch_size=1, shuffle=True)

    assert_same(train_through_churn(Single().script)[0], Single().plain())
