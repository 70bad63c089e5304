"""A script that leaves its loops, reports scores or divides its validation ends like a plain loop that does the same."""

import itertools

import pytest
import torch
from local_job import LocalJob, ScriptError, train, train_through_churn
from problems import Problem, assert_same, samples
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import gradmesh


def wrapped(iterator):
    """Stands for tqdm."""
    for item in iterator:  # noqa: UP028
        yield item


class Leaving(Problem):
    """The same code runs as a plain loop and as a script. Each epoch has five batches."""

    epochs = 5

    def __init__(self, way):
        self.way = way

    def run(self, attaches):
        self.set_up()
        way, count = self.way, 0
        job = gradmesh.attach(self.model, self.optimizer) if attaches else None
        epochs = job.epochs(self.epochs, 13 if way == "top and limit" else None) if job else range(self.epochs)
        for epoch in epochs if way == "held epochs" else wrapped([epochs, epochs := None][0]):
            steps = job.steps(self.loader) if job else ([batch] for batch in self.loader)
            for position, step in enumerate(steps if way == "held top" else wrapped([steps, steps := None][0])):
                index = step.index if job else position
                if (way in ("top", "held top", "top and limit") and index == 3) or (way == "top and limit" and count == 13):
                    break
                for batch in step:
                    self.loss(batch).backward()
                self._update()
                count = job.step if job else count + 1
                if way == "stop" and count == 12 and job:
                    job.stop()
                elif (way == "bottom" and index == 2) or (way in ("both", "stop") and count == 12):
                    break
            self.optimizer.param_groups[0]["lr"] *= 0.9
            if (way in ("epochs", "held epochs") and epoch == 1) or (way == "both" and count == 12):
                break
            if way == "stop" and count == 12 and not job:
                break
        return self.result() | {"steps": job.step if job else count, "rate": self.optimizer.param_groups[0]["lr"]}


WAYS = ["epochs", "bottom", "top", "held top", "top and limit", "both", "stop"]


@pytest.mark.parametrize("way", WAYS)
def test_a_script_that_leaves_a_loop_ends_like_a_plain_loop(way):
    expected = Leaving(way).run(attaches=False)
    assert_same(Leaving(way).run(attaches=True), expected)
    result, warnings = train_through_churn(lambda: Leaving(way).run(attaches=True))
    assert_same(result, expected)
    assert warnings == []


def test_a_trainer_without_samples_follows_a_break_before_the_inner_loop():
    class Small(Leaving):
        def make_loader(self):
            return DataLoader(TensorDataset(*samples(5)), batch_size=1)

    assert_same(train(lambda: Small("top").run(attaches=True), 2)[0], Small("top").run(attaches=False))


def test_a_loop_whose_iterator_is_kept_stops_at_the_end_of_the_script():
    assert_same(train(lambda: Leaving("held epochs").run(attaches=True))[0], Leaving("epochs").run(attaches=False))


def test_an_exception_in_a_loop_is_not_a_stop():
    class Failing(Leaving):
        def after_step(self):
            raise KeyError("output")

    with LocalJob(lambda: Failing("both").run(attaches=True)) as job:
        with pytest.raises(ScriptError, match="KeyError: 'output'"):
            job.run()
        assert not job.decisions["hasStopped"]


def test_a_stopped_run_goes_on_only_with_other_arguments():
    def script():
        return Leaving("epochs").run(attaches=True)

    with LocalJob(script) as job:
        checkpoint = job.run().checkpoint()
    assert train(script, checkpoint=checkpoint)[0]["steps"] == 10
    assert_same(train(script, checkpoint=checkpoint, scriptArgs=["--patience=9"])[0], Leaving("never").run(attaches=False))


def scoring(values):
    problem, improved = Problem(), []
    problem.set_up()
    job = gradmesh.attach(problem.model, problem.optimizer)
    for epoch in job.epochs(len(values)):
        for step in job.steps(problem.loader):
            for batch in step:
                problem.loss(batch).backward()
            problem.optimizer.step()
        job.score(epoch, "val_loss")
        improved.append(job.score(values[epoch] if job.is_main else -1, "val_accuracy", higher_is_better=True))
    return epoch, improved[-3:]


def test_the_main_trainers_scores_stop_the_job_through_failures():
    values = [0.5, 0.4, 0.6, float("nan"), 0.6, 0.9]
    assert train_through_churn(lambda: scoring(values), keepBest="accuracy", earlyStop=2)[0] == (4, [True, False, False])
    # Without the flags, the job's score is the loss, which only gets worse.
    assert scoring(values) == (5, [False, False, False])


class Validated(Problem):
    """It has seven test batches, of which the last is short."""

    epochs = 1

    def __init__(self, loader):
        self.make_test_loader, self.calls = loader, 0

    def results_of(self, batch):
        self.calls += 1
        scores = self.model(batch[0]).detach()
        return {"loss": functional.cross_entropy(scores, batch[1], reduction="sum").item(), "labels": batch[1], "scores": (scores,)}

    def after_step(self):
        self.calls, loader = 0, self.make_test_loader()
        self.results = self.job.evaluate(self.results_of, loader) if self.job else [self.results_of(batch) for batch in loader]

    def result(self):
        return self.results, self.calls


def indexed(**options):
    return DataLoader(TensorDataset(*samples(20)), batch_size=3, **options)


@pytest.mark.parametrize("loader", [indexed, lambda: list(indexed()), lambda: indexed(num_workers=1)], ids=["loader", "list", "workers"])
@pytest.mark.parametrize(("interrupted", "calls"), [(False, 3), (True, 7)])
def test_validation_is_divided_and_counts_each_batch_once(loader, interrupted, calls):
    with LocalJob(Validated(loader).script, 3) as job:
        job.interrupts_sums = interrupted
        results, own_calls = job.finish()
    assert_same(results, Validated(loader).plain()[0])
    assert own_calls == calls


class Rewinding:
    """It is its own iterator, as many prefetchers are."""

    def __iter__(self):
        self.batches = iter(indexed())
        return self

    def __next__(self):
        return next(self.batches)


def losing_results(loader):
    with LocalJob(Validated(loader).script, 2) as job:
        # The first sum then follows the batches.
        job.compares_code, job.interrupts_sums = False, True
        return job.finish()[0]


def test_lost_results_are_computed_again_unless_the_iterator_is_used_up():
    assert_same(losing_results(Rewinding), Validated(Rewinding).plain()[0])
    with pytest.raises(ScriptError, match="its iterator is used up"):
        losing_results(lambda: iter(indexed()))


def test_validation_counts_each_sample_once_if_the_trainers_shuffle_differently():
    def loader():
        generator = torch.Generator()
        generator.seed()
        return DataLoader(torch.arange(20), batch_size=3, shuffle=True, generator=generator)

    class Shuffled(Validated):
        def results_of(self, batch):
            return batch.tolist()

    (results, _), _ = train(Shuffled(loader).script, 2)
    assert sorted(itertools.chain(*results)) == list(range(20))
