"""A stream gives the batches of a plain loop, resumes from its state, and spares a trainer the work on other trainers' samples."""

import os

import pytest
import torch
from local_job import LocalJob, train, train_through_churn
from problems import Problem, assert_same, samples
from test_script_loaders import Prefetching, with_loader
from torch.utils.data import DataLoader, IterableDataset, default_collate, get_worker_info

import gradmesh


class Sharded(IterableDataset):
    def __init__(self, count=37, folder=None):
        self.rows, self.folder = list(zip(*samples(count), strict=True)), folder

    def own_rows(self):
        worker = get_worker_info()
        return self.rows if worker is None else self.rows[worker.id :: worker.num_workers]

    def __iter__(self):
        return iter(self.own_rows())


class Sized(Sharded):
    def __len__(self):
        return len(self.rows)


class ReusesMemory(Sharded):
    def __iter__(self):
        buffer = torch.zeros(8, 4)
        for index, (inputs, label) in enumerate(self.own_rows()):
            yield buffer[index % 8].copy_(inputs), label


class Records(Sharded):
    def __iter__(self):
        return ({"inputs": inputs.clone(), "label": label} for inputs, label in self.rows)


def collate_in_place(records):
    return default_collate([(record["inputs"].mul_(2), record.pop("label")) for record in records])


@pytest.mark.parametrize(
    "make_loader",
    [
        lambda _: DataLoader(Sharded(), 8, num_workers=2, timeout=60),
        lambda _: DataLoader(Sized(), 8, num_workers=2),
        lambda _: DataLoader(Sized(44), 8, num_workers=2, drop_last=True),
        lambda _: DataLoader(ReusesMemory(), 8, num_workers=1),
        lambda _: DataLoader(Records(), 8, collate_fn=collate_in_place),
    ],
)
def test_a_stream_gives_the_batches_of_a_plain_loop(make_loader):
    problem = with_loader(make_loader)
    problem.epochs = 2
    result, warnings = train(problem.script, 2)
    assert_same(result, problem.plain())
    assert warnings == []


def note(folder, index):
    with open(folder / str(os.getpid()), "a") as file:
        print(index, file=file)


def noted(folder):
    return [int(line) for file in folder.iterdir() for line in file.read_text().split()]


class Drawing:
    def __init__(self):
        self.generator = torch.Generator().manual_seed(0)

    def __call__(self, rows):
        return default_collate(rows)[0], torch.randint(2**62, (), generator=self.generator)


def test_a_stream_that_is_prefetched_repeats_no_draws_of_its_collator(tmp_path):
    def script():
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        loader = Prefetching(DataLoader(Sized(32), 8, collate_fn=Drawing()))
        job = gradmesh.attach(model, optimizer, check=False)
        for _ in job.epochs(2):
            for step in job.steps(loader, 2):
                for inputs, drawn in step:
                    model(inputs).mean().backward()
                    note(tmp_path, int(drawn))
                optimizer.step()

    train(script, 2)
    assert len(set(noted(tmp_path))) == len(noted(tmp_path)) == 32


class Resumable(Sharded):
    position = 0

    def __iter__(self):
        for row in self.own_rows()[self.position :]:
            note(self.folder, self.position)
            self.position += 1
            yield row
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class KeepsItsStart(Resumable):
    start = 0

    def __iter__(self):
        self.position = self.start
        return super().__iter__()

    def load_state_dict(self, state):
        self.start = state["position"]


def join_late(problem, folder):
    """Lets a trainer join after 35 of an epoch's 40 steps, and returns the samples that are read during the next one."""
    problem.epochs = 2
    with LocalJob(problem.script) as job:
        job.run(35)
        for file in folder.iterdir():
            file.unlink()
        job.join()
        assert job.run(1).have_equal_states()
        read = noted(folder)
        assert job.run(6).have_equal_states()
        job.kill()
        result = job.finish()
        assert job.warnings == []
    assert_same(result, problem.plain())
    return read


@pytest.mark.parametrize(("kind", "workers"), [(Resumable, 0), (Resumable, 2), (KeepsItsStart, 0)])
def test_a_trainer_that_joins_resumes_a_stream_from_its_state(tmp_path, kind, workers):
    problem = with_loader(lambda _: DataLoader(kind(160, tmp_path), 4, num_workers=workers))
    read = join_late(problem, tmp_path)
    assert read and not set(read) & set(range(32, 64))


def test_a_stream_that_goes_on_in_the_next_epoch_does_so_on_a_trainer_that_joins(tmp_path):
    problem, whole = (with_loader(lambda _: DataLoader(Resumable(72, tmp_path), 8)) for _ in range(2))
    problem.steps_options, whole.epochs = {"steps_per_epoch": 3}, 1
    result, warnings = train_through_churn(problem.script)
    assert_same(result, whole.plain())
    assert warnings == []


class HuggingFace(Problem):
    def __init__(self, folder, change):
        self.datasets, self.folder, self.change = pytest.importorskip("datasets"), folder, change

    def tokenize(self, index):
        for each in index if isinstance(index, list) else [index]:
            note(self.folder, each)
        inputs, labels = samples(160)
        return {"inputs": inputs[index].tolist(), "label": labels[index].tolist()}

    def make_loader(self):
        stream = self.datasets.Dataset.from_dict({"index": range(160)}).to_iterable_dataset(4)
        stream = stream.shuffle(seed=1, buffer_size=20) if self.change == "shuffled" else stream
        stream = stream.map(self.tokenize, input_columns="index", batched=self.change == "batched", batch_size=10)
        return DataLoader(stream.with_format("torch"), 4)

    def before_epoch(self, epoch):
        self.loader.dataset.set_epoch(epoch)

    def loss(self, batch):
        return super().loss((batch["inputs"], batch["label"]))


@pytest.mark.parametrize("change", [None, "shuffled", "batched"])
def test_a_trainer_that_joins_does_not_tokenize_the_earlier_samples_of_a_hugging_face_stream(tmp_path, change):
    assert len(set(join_late(HuggingFace(tmp_path, change), tmp_path))) < 100


def test_only_one_trainer_maps_each_sample_of_a_hugging_face_stream(tmp_path):
    problem = HuggingFace(tmp_path, None)
    problem.epochs = 1
    train(problem.script, 2)
    assert sorted(index for index in noted(tmp_path) if index >= 16) == list(range(16, 160))


def test_a_stream_that_is_longer_than_its_length_is_reported():
    class Understated(Sharded):
        def __len__(self):
            return 16

    assert "more than the 16 samples" in train(with_loader(lambda _: DataLoader(Understated(), 8)).script, acceptDifferences=True)[1][0]
