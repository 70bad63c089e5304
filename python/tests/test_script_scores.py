"""In an asynchronous job, the main trainer's validations decide what is best and when to stop. The scripts are in `patience/`."""

import json
import re
import shutil
from pathlib import Path

import pytest
import torch
from local_job import LocalJob, _replies, train
from torch import nn

import gradmesh

FOLDER = Path(__file__).parent / "patience"
LIBRARIES = {"attach": "torch", "trainer": "transformers.trainer", "lightning": "pytorch_lightning"}


@pytest.fixture(params=LIBRARIES)
def kind(request, monkeypatch):
    pytest.importorskip(LIBRARIES[request.param])
    monkeypatch.syspath_prepend(FOLDER)
    return request.param


class AsynchronousJob(LocalJob):
    """The test decides which trainer takes a step, and what its replica has received. An epoch has 5 steps, and the patience is 2."""

    main = 0

    def __init__(self, kind, *args, trainers=2):
        script = (FOLDER / f"with_{kind}.py").read_text()
        super().__init__(script, trainers, volatile=True, adapts=kind in ("trainer", "lightning"), scriptArgs=list(map(str, args)))

    def take(self, index, steps, weight=None, job_step=0):
        """Returns the step after which the script has stopped, if it has. `weight` replaces the replica before each step."""
        trainer, is_main = self.trainers[index], index == self.main
        for _ in range(steps):
            if weight is not None:
                trainer.parameters.values[0] = weight
            batch = dict(epoch=0, start=0, end=3, upcomingShares=[])
            state = vars(trainer).get("received")
            trainer.request("step", batch=batch, index=0, pieces=1, isMain=is_main, jobStep=job_step, validationState=state)
            decisions = _replies([trainer])[0]["decisions"]
            trainer.parameters.values[0] += trainer.gradients.values[0]
            for other in self.trainers if "validationState" in decisions else []:
                other.received = None if other is trainer else decisions["validationState"]
            if decisions["hasStopped"]:
                return decisions["step"]
        return None

    def merge(self, weight):
        """Ends the job. Returns the script's result, the job's score and the weight of the run's model."""
        trainer, path = self.trainers[self.main], self.folder / "model.safetensors"
        trainer.parameters.values[0] = weight
        trainer.request("locate")
        latest = _replies([trainer])[0]["decisions"]["score"]
        trainer.request("export", path=str(path), metadata={}, parameters=trainer.parameters.place)
        score = _replies([trainer])[0]["finalScore"] or latest
        (saved,) = pytest.importorskip("safetensors.torch").load_file(path).values()
        return json.loads((self.folder / "result.json").read_text()), score["value"], saved.item()


def test_only_the_main_trainer_runs_out_of_patience(kind):
    with AsynchronousJob(kind, "--target", 10) as job:
        assert job.take(1, 25, weight=-50) is None
        assert job.take(0, 25) == 20
        result, score, weight = job.merge(weight=-20)
    assert (result["best"], result["loaded"]) == (0, 0)
    assert score == abs(weight - 10)


@pytest.mark.parametrize("weight_after_pause", [None, 2, 40])
def test_a_main_trainer_that_has_paused_does_not_end_an_improving_job(kind, weight_after_pause):
    with AsynchronousJob(kind, trainers=1) as job:
        job.take(0, 5)
        assert job.take(0, 1, weight_after_pause, job_step=27) is None
        assert job.take(0, 1, weight=50) is None
        assert job.take(0, 12) is None


@pytest.mark.parametrize("stride", [4, 12])
def test_a_slow_main_trainer_ends_a_job_that_is_getting_worse(kind, stride):
    with AsynchronousJob(kind, "--target", 10, trainers=1) as job:
        assert any(job.take(0, 1, weight=step, job_step=step) for step in range(0, 100, stride))
        _, score, weight = job.merge(weight=-20)
    assert score == abs(weight - 10)


@pytest.fixture
def own_count(monkeypatch):
    monkeypatch.syspath_prepend(FOLDER)
    return lambda *args: AsynchronousJob("own_count", *args, trainers=1)


@pytest.mark.parametrize("ends_with", ["stop", "break", "stop and break"])
@pytest.mark.parametrize("weight_after_pause", [None, 60])
def test_a_script_that_counts_its_own_patience_does_not_end_an_improving_job_after_a_pause(own_count, ends_with, weight_after_pause):
    with own_count("--ends-with", ends_with) as job:
        job.take(0, 10)
        assert job.take(0, 1, weight_after_pause, job_step=60) is None
        for step in range(61, 100):
            assert job.take(0, 1, weight=step, job_step=step) is None
    assert (job.restarts > 0) == (ends_with != "stop")
    assert re.search(r"on \S+ has asked to stop .* but the job goes on, because its weights were \d\d steps old", job.warnings[-1])


def test_one_noisy_validation_does_not_complete_the_count_of_a_pause(own_count):
    with own_count() as job:
        job.take(0, 10)
        job.take(0, 1, weight=60, job_step=60)
        assert job.take(0, 5, weight=58) is None
        assert job.take(0, 1, weight=70) is None
        assert job.take(0, 30) is None


@pytest.mark.parametrize("stride", [3, 12, 22, 40])
@pytest.mark.parametrize("target", [10, 1000])
def test_a_slow_script_that_counts_its_own_patience_ends_only_a_job_that_is_getting_worse(own_count, stride, target):
    with own_count("--target", target) as job:
        has_stopped = any(job.take(0, 1, weight=step, job_step=step) for step in range(0, 250, stride))
    assert has_stopped == (target == 10)
    warns = any(re.search(r"on \S+ has stopped the training after step \d+, when its weights were \d+ steps old", w) for w in job.warnings)
    assert warns == (has_stopped and stride > 3)


def test_a_stop_for_another_reason_works_from_any_trainer(kind):
    with AsynchronousJob(kind, "--stop-at", 7) as job:
        assert job.take(1, 10) == 7
    assert any("has stopped the training after step 7" in text for method, text in job.notices if method == "info")


@pytest.mark.parametrize("merged", [3, 30])
def test_the_best_checkpoint_has_its_score_after_the_merge(kind, merged):
    with AsynchronousJob(kind, trainers=1) as job:
        job.take(0, 10)
        result, _, _ = job.merge(merged)
    assert result["best"] == result["loaded"] == 1000 - (10 if kind == "attach" else max(10, merged))


def test_the_next_main_trainer_keeps_the_best_model_of_the_first(kind):
    with AsynchronousJob(kind, "--target", 10) as job:
        job.take(1, 6, weight=-50)
        job.take(0, 11)
        job.main = 1
        assert job.take(1, 20, weight=-20) == 15
        result, _, _ = job.merge(weight=-20)
    assert (result["best"], result["loaded"]) == (0, 0)


@pytest.mark.parametrize("kind", ["trainer", "lightning"], indirect=True)
def test_a_best_checkpoint_that_is_lost_with_its_trainer_is_named_and_replaced(kind):
    with AsynchronousJob(kind, "--target", 10) as job:
        job.take(0, 11)
        shutil.rmtree(job.folder / "out")
        job.main = 1
        job.take(1, 6)
        result, _, _ = job.merge(weight=-20)
    assert (result["best"], result["loaded"]) == (5, 5)
    assert any("was lost with the main trainer" in text for text in job.warnings)


def normalize(count):
    """The bias of the last layer ends as minus the sum of the batches' means, however they are normalized."""
    model = nn.Sequential(nn.BatchNorm1d(1), nn.Linear(1, 1))
    nn.init.zeros_(model[1].bias)
    optimizer = torch.optim.SGD(model.parameters(), 1)
    job = gradmesh.attach(model, optimizer)
    for _ in job.epochs(1):
        for step in job.steps(torch.utils.data.DataLoader(torch.arange(count).float()[:, None].square(), 8)):
            for x in step:
                (model(x) * x).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    return model[1].bias.item()


@pytest.mark.parametrize("count", [10, 11, 12, 13])
def test_no_trainer_normalizes_a_single_sample_of_a_short_batch(count):
    bias, _ = train(lambda: normalize(count), trainers=3)
    assert -bias == pytest.approx(sum(batch.mean() for batch in torch.arange(count).float().square().split(8)))


def test_advice_names_the_strategy_that_its_flag_needs():
    with LocalJob(lambda: normalize(16), 2, hasLocalSteps=True) as job:
        assert any("pass --strategy allreduce --ranks N" in text for text in job.run(1).warnings)
