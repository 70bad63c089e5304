"""Probes show what differs between trainers, and neither they nor the trials of the loss leave anything behind."""

import itertools
import os
import random

import numpy
import pytest
import torch
from local_job import LocalJob, ScriptError, train, train_through_churn
from problems import Problem, assert_same, samples
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gradmesh


@pytest.fixture(autouse=True)
def comparing_trainers(monkeypatch):
    monkeypatch.setattr(LocalJob, "compares_trainers", True)


def probes_of(job, **options):
    return [reply["probe"] for reply in job.probe(**options)]


def gap(first, second):
    gradients = torch.tensor([first["gradient"], second["gradient"]])
    return float((gradients[0] - gradients[1]).norm() / gradients[0].norm())


class Noisy(Problem):
    def make_model(self):
        return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 2))


@pytest.mark.parametrize("settings", [{}, {"ranks": 2}])
def test_a_joiner_has_the_same_probe_despite_noise_and_no_probe_changes_the_state(settings):
    with LocalJob(Noisy().script, 2, **settings) as job:
        job.run(4).join()
        before = job.checkpoint()["parameters"]
        main, _, joiner = probes_of(job, roundingBits=8)
        assert torch.equal(job.checkpoint()["parameters"], before)
    assert all(main[key] == joiner[key] for key in ("batch", "passes", "settings", "constants"))
    first, repeated, rounded = main["passes"]
    assert first == repeated and 1e-4 < gap(first, rounded) < 0.1


def test_a_probe_has_the_ratio_of_two_losses_and_names_their_factor():
    class Drawn(Problem):
        def before_epoch(self, epoch):
            self.factor = 1.0 if self.job.is_main else 1.5

        def loss(self, batch):
            return self.factor * super().loss(batch)

    with LocalJob(Drawn().script, 2) as job:
        small, large = sorted(probes_of(job), key=lambda probe: probe["variables"]["self.factor"])
    assert gap(small["passes"][0], large["passes"][0]) == pytest.approx(0.5, abs=1e-4)
    assert small["constants"] != large["constants"] and small["settings"]["lr of SGD"] == [0.1]


def test_a_probe_shows_a_loss_that_draws_or_remembers():
    class Remembering(Problem):
        def before_epoch(self, epoch):
            # The job would take back a change of the script's own attribute.
            self.model.baseline, self.coin = 0.0, random.Random()

        def loss(self, batch):
            loss = super().loss(batch)
            self.model.baseline += loss.item() + 0 * self.coin.random()
            return loss * self.model.baseline

    with LocalJob(Remembering().script) as job:
        (probe,) = probes_of(job, roundingBits=20)
    assert gap(*probe["passes"][:2]) == pytest.approx(1, abs=1e-4) and probe["generators"] == ["self.coin"]


@pytest.mark.parametrize(("check", "sizes"), [(True, "8 4 4"), (False, "")])
def test_the_probe_is_the_first_trial_of_the_loss(tmp_path, check, sizes):
    class Large(Problem):
        def make_loader(self):
            return DataLoader(TensorDataset(*samples()), batch_size=20)

    class Noted(Large):
        def loss(self, batch):
            with open(tmp_path / str(os.getpid()), "a") as file:
                file.write(f"{len(batch[0])} " * self.step.is_trial)
            return super().loss(batch)

    assert_same(train(lambda: Noted().script(check=check), 2)[0], Large().plain())
    assert max((path.read_text()[:5] for path in tmp_path.iterdir()), key=len) == sizes


def test_a_script_that_fails_in_a_probe_still_trains():
    class Refusing(Problem):
        def loss(self, batch):
            assert not self.step.is_trial
            return super().loss(batch)

    with LocalJob(Refusing().script, 2, ranks=1) as job:
        assert_same(job.finish(), Problem().plain())
    assert all("failed on a batch of 8 samples with AssertionError" in reply["probeObstacle"] for reply in job.probes[0])


def loop(problem, is_script, **options):
    """Yields the steps of an epoch, and updates the model after each."""
    job = gradmesh.attach(problem.model, problem.optimizer) if is_script else None
    phases = range(options.get("phases", 1))
    for _ in job.epochs(1) if job else range(1):
        for step in job.steps(problem.loader, **options) if job else ([batch] for batch in problem.loader for _ in phases):
            yield step
            problem.optimizer.step()
            problem.optimizer.zero_grad()


FACTORS = [0.0, 0.5, 1.0, 2.0, 3.0]
ITERATORS = {
    "list": lambda: iter(FACTORS),
    "generator": lambda: (factor for factor in FACTORS),
    "cycle": lambda: itertools.cycle(FACTORS),
    "loader": lambda: iter(DataLoader(FACTORS, generator=torch.Generator())),
}


def ramped(kind, is_script, **options):
    problem = Problem()
    problem.set_up()
    ramp, nested = ITERATORS[kind](), {"ramps": [ITERATORS[kind]()]}
    for step in loop(problem, is_script, **options):
        for batch in step:
            (problem.loss(batch) * float(1 + next(ramp) + next(nested["ramps"][0]))).backward()
    return problem.result()


@pytest.mark.parametrize("kind", ITERATORS)
def test_trials_use_up_no_values_of_an_iterator(kind):
    result, warnings = train(lambda: ramped(kind, True), 2, timesTrials=True)
    assert_same(result, ramped(kind, False))
    assert warnings == []


def test_an_iterator_is_named_if_micro_batches_or_a_join_move_it():
    assert any(
        "the iterator 'ramp'" in warning for warning in train(lambda: ramped("cycle", True, micro_batch_size=4), acceptDifferences=True)[1]
    )
    with LocalJob(lambda: ramped("cycle", True), acceptDifferences=True) as job:
        job.run(2).join()
        assert any("the iterator 'ramp'" in warning for warning in job.run(1).warnings)


def test_trials_stay_in_no_tuple_closure_or_large_array():
    def counter():
        total = 0

        def add(count):
            nonlocal total
            total += count
            return total

        return add

    def script():
        problem = Problem()
        problem.set_up()
        pair, add, per_class, with_graph = (0, 0), counter(), [0] * 5000, torch.zeros(())
        matrix, rebound, array = torch.zeros(1000, 1000), torch.zeros(300, 300), numpy.zeros((1000, 1000))
        for step in loop(problem, True, micro_batch_size=4):
            for batch in step:
                loss, count = problem.loss(batch), len(batch[0])
                loss.backward()
                pair, rebound = (pair[0] + count, 0), rebound + count
                add(count)
                per_class[7] += count
                matrix[3, 4] += count
                array[3, 4] += count
                with_graph += 0 * loss + count
        return [pair[0], add(0), per_class[7], *(value.max().item() for value in (matrix, rebound, array, with_graph))]

    assert train(script, timesTrials=True)[0] == [37] * 7


@pytest.mark.parametrize("summed_phase", [0, 1])
def test_each_phase_has_its_own_weighting(summed_phase):
    def run(is_script, **options):
        problem = Problem()
        problem.set_up()
        for index, step in enumerate(loop(problem, is_script, phases=2, **options)):
            is_summed = (step.phase if is_script else index % 2) == summed_phase
            for batch in step:
                (problem.loss(batch) * (len(batch[0]) / 4 if is_summed else 1)).backward()
        return problem.result()

    result, warnings = train_through_churn(lambda: run(True))
    assert_same(result, run(False))
    assert warnings == []
    assert_same(run(True, micro_batch_size=3), run(False))


@pytest.mark.parametrize(("clears_all", "warnings"), [(True, 0), (False, 1)])
def test_a_used_gradient_that_the_inner_loop_does_not_clear_gets_a_warning(clears_all, warnings):
    class ClearsInside(Problem):
        def loss(self, batch):
            (self.model if clears_all else self.model[0]).zero_grad()
            return super().loss(batch)

        def _update(self):
            self.optimizer.step()

    result, found = train(ClearsInside().script, 2, acceptDifferences=True)
    assert_same(result, Problem().plain())
    assert ["not the used gradient of '2.bias'" in warning for warning in set(found)] == [True] * warnings


def test_a_warm_up_leaves_no_trace_in_the_state():
    def state_after(warms_up):
        with LocalJob(Noisy().script, 2) as job:
            job.run(2).join()
            if warms_up:
                assert not any("probe" in reply for reply in job.probe(isWarmUp=True))
            return job.run(2).checkpoint()["parameters"]

    assert torch.equal(state_after(warms_up=True), state_after(warms_up=False))


def scaling_script(check):
    def script():
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        scaler = torch.amp.GradScaler("cpu", init_scale=1024, enabled=os.environ["LOSS_SCALE"] != "1")
        job = gradmesh.attach(model, optimizer, scaler, check=check)
        for _ in job.epochs(1):
            for step in job.steps(DataLoader(torch.ones(8, 1), 4)):
                for x in step:
                    scaler.scale(model(x).mean()).backward()
                scaler.step(optimizer)
                scaler.update()

    return script


@pytest.mark.parametrize("check", [True, False])
@pytest.mark.parametrize(("first", "joiner"), [(1024, 1), (1, 1024)])
def test_a_joiner_with_another_loss_scale_is_noticed(monkeypatch, first, joiner, check):
    monkeypatch.setenv("LOSS_SCALE", str(first))
    with LocalJob(scaling_script(check)) as job:
        monkeypatch.setenv("LOSS_SCALE", str(joiner))
        job.run(1).join()
        if check:
            assert [probe["settings"]["loss scale"] for probe in probes_of(job)] == [[first], [joiner]]
        else:
            with pytest.raises(ScriptError, match="enabled on only some trainers"):
                job.finish()
