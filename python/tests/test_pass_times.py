"""The times that a script reports for the verdict on its speed. The scripts advance a virtual clock."""

import types

import local_job
import pytest
import torch
from torch._dynamo.utils import counters
from torch.utils.data import DataLoader

import gradmesh
from gradmesh_engine import waits


def script(compiles=False, workers=0):
    # The trainers would take turns if the inner loop recorded this in a variable.
    spend = [].append
    waits.time = types.SimpleNamespace(perf_counter=lambda: sum(spend.__self__) / 1e3, perf_counter_ns=lambda: sum(spend.__self__) * 1e6)
    vars(waits.script_clock).update(_statistics=None, _origin=0)
    spend(5000)
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(3, 5), torch.nn.BatchNorm1d(5), torch.nn.Dropout(), torch.nn.Linear(5, 1))
    forward = torch.compile(model, backend="eager") if compiles else model
    optimizer = torch.optim.AdamW(model.parameters())
    loader = DataLoader(torch.randn(48, 3), 12, shuffle=True, num_workers=workers)
    job = gradmesh.attach(model, optimizer)
    for _ in job.epochs(1):
        for step in job.steps(loader):
            for inputs in step:
                spend(100 + 10 * len(inputs))
                forward(inputs).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            spend(7)
    spend(300)
    return model.state_dict()


@pytest.fixture
def replies(monkeypatch):
    found = []
    original = local_job._replies

    def recording(*arguments):
        latest = original(*arguments)
        found.extend(latest)
        return latest

    monkeypatch.setattr(local_job, "_replies", recording)
    return found


def test_a_script_reports_its_passes_at_two_sizes_and_its_other_code(replies):
    # An earlier test may have compiled a model in this process.
    counters.clear()
    local_job.train(script, 2, timesTrials=True, localBatchNorm=True)
    times = [reply["times"] for reply in replies if "times" in reply]
    assert [one["passes"] for one in times] == [[[6, 12, 160]]] * 8
    assert {tuple(trial) for one in times for trial in one.get("trials", [])} == {(8, 180), (4, 140)}
    assert [one["outsideMs"] for one in times[::2]] == [5000, 5007, 5014, 5021]
    assert replies[-1]["outsideMs"] == 5328


def test_timed_trials_change_no_bit_of_the_result():
    timed, untimed = (local_job.train(lambda: script(workers=1), 2, timesTrials=times)[0] for times in (True, False))
    torch.testing.assert_close(timed, untimed, rtol=0, atol=0)


def test_eager_trials_are_not_reported_for_a_compiled_model(replies):
    local_job.train(lambda: script(compiles=True), 2, timesTrials=True)
    assert ["trials" in reply["times"] for reply in replies if "times" in reply] == [False] * 8
