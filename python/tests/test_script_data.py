"""Orders of any length, the seeds of transforms, and how trainers compare their data."""

import itertools
import random
import types

import numpy
import pytest
import torch
from local_job import LocalJob, ScriptError, train, train_through_churn
from problems import Problem, assert_same, samples
from test_script_loaders import LOADERS, dataset, with_loader
from test_script_streams import note, noted
from torch.utils.data import DataLoader, RandomSampler, TensorDataset, default_collate, get_worker_info

import gradmesh
from gradmesh_engine.data import order
from gradmesh_engine.data.fingerprint import count_differences, fingerprint_of
from gradmesh_engine.data.reader import BatchReader, SeededIndices
from gradmesh_engine.script.loaders import indexed


@pytest.fixture
def small_chunks(monkeypatch):
    for module in (order, indexed):
        monkeypatch.setattr(module, "CHUNK_SAMPLES", 10)
    monkeypatch.setattr(indexed, "_HEAD", range(30))


class Drawing:
    def __init__(self, draw, generator=None, count=None):
        self.draw, self.rng, self.count = draw, generator, count

    def __iter__(self):
        return (self.draw(self.rng) for _ in itertools.islice(itertools.count(), self.count))


@pytest.mark.parametrize(
    "make_loader",
    [
        LOADERS["generator"],
        LOADERS["batch sampler"],
        lambda _: DataLoader(dataset(), 8, sampler=RandomSampler(dataset(), True, 70)),
        lambda _: DataLoader(dataset(), 8, sampler=Drawing(lambda rng: rng.integers(37), numpy.random.default_rng(1), 37)),
        lambda _: DataLoader(
            dict(zip("abcde", dataset(), strict=False)), 8, sampler=Drawing(lambda rng: rng.choice("abcde"), random.Random(1), 37)
        ),
    ],
)
def test_an_order_that_is_drawn_in_chunks_is_that_of_a_plain_loop(small_chunks, make_loader):
    problem = with_loader(make_loader)
    result, warnings = train_through_churn(problem.script)
    assert_same(result, problem.plain())
    assert warnings == []


@pytest.mark.parametrize("end", ["steps_per_epoch", "break", "max_steps", "cycle"])
def test_a_sampler_may_be_endless(small_chunks, end):
    epochs, steps = (3, 3) if end in ("steps_per_epoch", "break") else (1, 9)

    def run(is_plain=False):
        sampler = itertools.cycle(range(37)) if end == "cycle" else Drawing(lambda _: torch.randint(37, ()))
        problem = with_loader(lambda _: DataLoader(dataset(), 8, sampler=sampler))
        problem.set_up()
        job = None if is_plain else gradmesh.attach(problem.model, problem.optimizer)
        options = {end: steps} if end == "steps_per_epoch" else {}
        for _ in range(epochs) if is_plain else job.epochs(epochs, max_steps=steps if epochs == 1 else None):
            for step in zip(itertools.islice(problem.loader, steps)) if is_plain else job.steps(problem.loader, **options):
                for batch in step:
                    problem.loss(batch).backward()
                problem._update()
                if end == "break" and not is_plain and step.index == steps - 1:
                    break
        return problem.result()

    assert_same(run(), run(is_plain=True))
    assert_same(train_through_churn(run)[0], run(is_plain=True))


@pytest.mark.parametrize("workers", [0, 1])
def test_a_datasets_own_generator_gives_other_numbers_on_each_trainer_and_in_each_epoch(tmp_path, workers):
    class Augmented(TensorDataset):
        generator = random.Random(0)

        def __getitem__(self, index):
            return *super().__getitem__(index), self.generator.getrandbits(60)

    class Noting(Problem):
        def before_epoch(self, epoch):
            self.loader = DataLoader(Augmented(*samples()), 8, num_workers=workers, worker_init_fn=seed_worker, collate_fn=collate)

        def loss(self, batch):
            for number in batch[2].tolist():
                note(tmp_path, number)
            return super().loss(batch[:2])

    def seed_worker(_):
        Augmented.generator.seed(get_worker_info().seed)

    def collate(batch):
        assert (get_worker_info() is not None) == (workers > 0)
        return default_collate(batch)

    train(lambda: Noting().script(check=False), 2)
    assert len(set(noted(tmp_path))) == 3 * 37


@pytest.mark.parametrize("workers", [0, 1])
def test_a_collate_function_draws_the_same_numbers_after_plain_tensors_as_after_any_dataset(workers):
    def collate(batch):
        inputs, labels = default_collate(batch)
        return inputs + torch.rand_like(inputs) + random.random() + numpy.random.rand(), labels

    def run(convert):
        return with_loader(lambda _: DataLoader(convert(TensorDataset(*samples())), 8, num_workers=workers, collate_fn=collate)).script()

    torch.testing.assert_close(run(lambda tensors: tensors), run(list), rtol=0, atol=0)


def test_workers_outlive_a_wrong_guess_of_the_next_batches(tmp_path):
    loader = DataLoader(range(100), num_workers=1, worker_init_fn=lambda index: note(tmp_path, index))
    reader = BatchReader(loader, lambda key: SeededIndices([key], [(key,)]), {})
    keys = [0, 1, 50, 51, 53, 7]
    assert [reader.get(key, lambda key=key: range(key + 1, 100)).item() for key in keys] == keys
    reader.close()
    assert noted(tmp_path) == [0]


@pytest.mark.parametrize(
    "convert",
    [
        lambda row: row,
        lambda row: row + 1000,
        lambda row: row.numpy(),
        lambda row: row.tolist(),
        lambda row: row > 0,
        lambda row: (row * 20 + 100).byte(),
        lambda row: row.to_sparse(),
        lambda row: str(row.argsort()),
        lambda row: types.SimpleNamespace(fields={"x": row}),
    ],
)
def test_fingerprints_tell_other_samples_from_other_rounding(convert):
    rows = torch.randn(16, 50, generator=torch.Generator().manual_seed(0))
    own, rounded, other = (fingerprint_of(map(convert, each)) for each in (rows, rows * (1 + 1e-5), rows.flip(1)))
    assert count_differences(own, rounded) == 0
    assert count_differences(own, other) > 8


@pytest.mark.parametrize("steps", [1, 6])
def test_a_trainer_with_other_floats_is_refused(steps):
    inputs, labels = samples()
    with LocalJob(with_loader(lambda _: DataLoader(TensorDataset(inputs, labels), 8)).script) as job:
        job.run(steps)
        inputs = inputs.flip(0)
        with pytest.raises(ScriptError, match="other samples on this node"):
            job.join()
            job.run(1)


def test_a_transform_that_seeds_itself_is_not_taken_for_other_data():
    class Noisy(TensorDataset):
        def __getitem__(self, index):
            inputs, label = super().__getitem__(index)
            return inputs + random.Random().random(), label

    problem = with_loader(lambda _: DataLoader(Noisy(*samples()), 8))
    assert train_through_churn(lambda: problem.script(check=False))[1] == []


@pytest.mark.parametrize("is_repeatable", [True, False])
def test_data_that_are_drawn_in_each_epoch_let_a_trainer_join(is_repeatable):
    generator = torch.Generator()

    def draw(epoch):
        inputs = torch.randn(37, 4, generator=generator.manual_seed(epoch) if is_repeatable else generator)
        return DataLoader(TensorDataset(inputs, (inputs[:, 0] > 0).long()), 8)

    problem = with_loader(draw, rebuilds=True)
    with LocalJob(problem.script, acceptDifferences=True) as job:
        job.run(6).join()
        checkpoint = job.run(1).checkpoint()
    assert any("the data of epoch 2 differ" in warning for warning in job.warnings) != is_repeatable
    if is_repeatable:
        with LocalJob(problem.script, 2, checkpoint) as resumed:
            assert resumed.loop["data"] == job.loop["data"]
            assert_same(resumed.finish(), problem.plain())


def test_a_script_may_close_its_data_at_the_end_of_each_epoch(tmp_path):
    (tmp_path / "values").write_bytes(bytes(range(8)))

    class Values:
        def __init__(self, file):
            self.file = file

        def __len__(self):
            return 8

        def __getitem__(self, index):
            self.file.seek(index)
            return torch.tensor([float(self.file.read(1)[0])])

    def script():
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        job = gradmesh.attach(model, optimizer)
        for _ in job.epochs(2):
            with (tmp_path / "values").open("rb") as file:
                for step in job.steps(DataLoader(Values(file), 4)):
                    for inputs in step:
                        model(inputs).mean().backward()
                    optimizer.step()
        return job.step

    with LocalJob(script, 2) as job:
        assert job.run(4).have_equal_states()
        assert job.finish() == 4
