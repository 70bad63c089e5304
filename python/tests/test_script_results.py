"""A job with the script's own loop has the result of plain Python, or stops."""

import textwrap

import pytest
import torch
from generated.results import TOLERANCE, first_difference
from generated.runner import Schedule, run_in_fork, run_job
from local_job import LocalJob, ScriptError

SCRIPT = """\
import collections, copy, pathlib, time, torch, gradmesh
from torch import nn
from torch.nn import functional as F
class Meter:
    def __init__(self):
        self.val = self.avg = self.sum = self.count = 0
    def update(self, val, n=1):
        self.val = val
        self.sum += val * n
        self.count += n
        self.avg = self.sum / self.count
torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.randn(30, 4), torch.randint(3, (30,))), 8)
model = nn.Sequential(nn.Linear(4, 6), {layer}, nn.Linear(6, 3))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
attached = {{"seen": 0}}
{setup}
job = gradmesh.attach(model, optimizer, attached)
def train():
    results = []
{top}
    for epoch in job.epochs({epochs}):
{epoch_start}
        for step in job.steps(loader{steps}):
            for x, y in step:
                out = model(x)
                loss = F.cross_entropy(out, y)
{inner}
                loss.backward()
            optimizer.step()
            optimizer.zero_grad()
{step_end}
{epoch_end}
        results.append(copy.deepcopy([{each_epoch}]))
    return results, [{at_end}]
torch.save([train(), model.state_dict()], "result.pt")
"""
INDENTS = {"setup": 0, "top": 4, "epoch_start": 8, "inner": 16, "step_end": 12, "epoch_end": 8}
CHURN = Schedule(2, ((2, "join"), (5, "kill"), (6, "replace"), (8, "replace"), (9, "resume")), has_unequal_shares=True)


def script_with(**parts):
    indented = {name: textwrap.indent(parts.pop(name, ""), " " * indent) for name, indent in INDENTS.items()}
    return SCRIPT.format(**{"layer": "nn.Tanh()", "epochs": 3, "steps": "", "each_epoch": "", "at_end": ""} | indented | parts)


def assert_as_plain(tmp_path, script, run):
    """`run` gets the job's folder, and returns its warnings."""
    assert run_in_fork(script, tmp_path / "plain") is None
    (tmp_path / "job").mkdir()
    warnings = run(tmp_path / "job")
    assert first_difference(tmp_path / "plain", tmp_path / "job", TOLERANCE, None) is None
    return warnings


def through(schedule, script):
    return lambda folder: run_job(script, schedule, folder)


COUNTERS = {
    "sum": dict(epoch_start="total = 0.0", inner="total += loss.item() * len(x)", each_epoch="total"),
    "mean of batches": dict(epoch_start="total = count = 0", inner="total += loss.item()\ncount += 1", each_epoch="total, count"),
    "tensor": dict(top="right = torch.zeros(())", inner="right += (out.argmax(1) == y).sum()", each_epoch="right"),
    "maximum": dict(top="peak = 0", inner="peak = max(peak, out.max().item())", each_epoch="peak"),
    "meter": dict(epoch_start="meter = Meter()", inner="meter.update(loss.item(), len(x))", each_epoch="vars(meter)"),
    "losses": dict(top="losses = []", inner="losses.append(loss.item())", at_end="losses"),
    "labels": dict(epoch_start="seen = []", inner="seen.extend(y.tolist())", each_epoch="seen"),
    "rows": dict(epoch_start="outputs = []", inner="outputs.append(out.detach())", each_epoch="outputs"),
    "dictionary": dict(
        top="counts = collections.Counter()", inner="for label in y.tolist():\n    counts[label] += 1", at_end="sorted(counts.items())"
    ),
    "attached": dict(inner="attached['seen'] += len(x)", each_epoch="attached"),
    "global": dict(setup="seen = 0\ndef count(y):\n    global seen\n    seen += len(y)", inner="count(y)", each_epoch="seen"),
    "latest loss": dict(step_end="optimizer.param_groups[0]['lr'] = 0.1 / (1 + loss.item())"),
    "duration": dict(top="spent = 0", inner="began = time.time()\ntime.sleep(0.002)\nspent += time.time() - began", at_end="spent > 0"),
}


@pytest.mark.parametrize("name", COUNTERS)
def test_a_counter_of_the_inner_loop_covers_all_trainers(tmp_path, name):
    script = script_with(**COUNTERS[name])
    assert assert_as_plain(tmp_path, script, through(CHURN, script)) == []


@pytest.mark.parametrize("name", ["sum", "mean of batches", "meter", "losses"])
def test_a_counter_covers_all_ranks(tmp_path, name):
    script = script_with(**COUNTERS[name]).replace("optimizer, attached)", "optimizer, attached, ranks=2)")
    assert assert_as_plain(tmp_path, script, through(Schedule(2), script)) == []


@pytest.mark.parametrize("name", ["meter", "rows"])
def test_a_counter_is_right_if_a_failure_interrupts_its_exchange(tmp_path, name):
    script = script_with(**COUNTERS[name])

    def run(folder):
        with LocalJob(script, 2, cwd=folder) as job:
            job.run(2).interrupts_sums = True
            job.run(3).interrupts_sums = False
            job.run(1).kill_and_continue()
            job.finish()

    assert_as_plain(tmp_path, script, run)


def losing_a_mean(script, folder, trainers, steps_before):
    with LocalJob(script, trainers, cwd=folder) as job:
        job.run(steps_before).interrupts_sums = True
        job.run(1).interrupts_sums = False
        job.finish()


def rate_from(value):
    return script_with(step_end=f"optimizer.param_groups[0]['lr'] = 0.1 / (1 + job.mean({value}.square().mean().item()))")


def test_an_interrupted_mean_is_survived_by_the_only_trainer(tmp_path):
    script = rate_from("out")
    assert_as_plain(tmp_path, script, lambda folder: losing_a_mean(script, folder, 1, 2))


@pytest.mark.parametrize(("value", "steps_before"), [("out", 0), ("out", 2), ("(out * (step.number == 2))", 2)])
def test_a_trainer_gives_up_its_state_if_a_mean_lacks_the_value_of_another(tmp_path, value, steps_before):
    with pytest.raises(ScriptError, match=r"^a trainer was lost during job\.mean"):
        losing_a_mean(rate_from(value), tmp_path, 2, steps_before)


def test_a_mean_before_the_first_step_is_that_of_plain_python(tmp_path):
    """Nothing has been divided by then, also on a trainer that joins or resumes."""
    mean = "job.mean(model(loader.dataset.tensors[0]).square().mean().item())"
    script = script_with(top=f"first = {mean}", epoch_start=f"optimizer.param_groups[0]['lr'] = 0.1 * first / {mean}", at_end="first")
    assert assert_as_plain(tmp_path, script, through(CHURN, script)) == []


LARGE_COUNTER = dict(setup="import numpy\ncounts = numpy.zeros(10**7)", steps=", micro_batch_size=4")


def mapped_counter(size):
    setup = f"import numpy, tempfile\ncounts = numpy.memmap(tempfile.TemporaryFile(), numpy.int64, 'w+', shape={size})"
    return LARGE_COUNTER | {"setup": setup}


ARRAYS = pytest.mark.parametrize("array", [LARGE_COUNTER, mapped_counter(10**6)], ids=["large", "mapped"])


@ARRAYS
@pytest.mark.parametrize("inner", ["counts[7] += len(x)", "numpy.add.at(counts, y.numpy(), 1)"])
def test_trials_leave_no_count_in_a_large_array(tmp_path, array, inner):
    script = script_with(**array, inner=inner, at_end="int(counts.sum())")
    assert assert_as_plain(tmp_path, script, through(Schedule(1), script)) == []
    # Plain Python runs the same trials.
    assert torch.load(tmp_path / "job/result.pt")[0][1] == [90]


@ARRAYS
def test_a_trial_that_changes_a_large_array_in_another_way_stops_the_job(array):
    script = script_with(**array, inner="first = counts[:3]\nfirst += 1")
    with LocalJob(script) as job, pytest.raises(ScriptError, match=r"has changed the array 'counts'.*pass --accept-differences$"):
        job.finish()


@ARRAYS
def test_a_large_array_that_several_trainers_write_stops_the_job(array):
    script = script_with(setup=array["setup"], inner="if not step.is_trial:\n    numpy.add.at(counts, y.numpy(), 1)", at_end="counts.sum()")
    with LocalJob(script, 2) as job, pytest.raises(ScriptError, match=r"changes 'counts', which the trainers can combine only"):
        job.finish()


def test_a_small_mapped_counter_covers_all_trainers(tmp_path):
    script = script_with(
        setup=mapped_counter(3)["setup"], inner="numpy.add.at(counts, y.numpy(), 1)", at_end="counts.tolist(), str(type(counts))"
    )
    assert assert_as_plain(tmp_path, script, through(Schedule(2), script)) == []


def test_a_map_beyond_the_memory_stops_the_job_before_a_trial_unless_the_script_guards_it(tmp_path):
    script = script_with(**mapped_counter(2**28), inner="counts[7] += len(x)")
    with LocalJob(script) as job, pytest.raises(ScriptError, match=r"would change the array 'counts'.*if not step\.is_trial"):
        job.finish()
    script = script_with(**mapped_counter(2**28), inner="if not step.is_trial:\n    counts[7] += len(x)", at_end="int(counts[7])")
    assert assert_as_plain(tmp_path, script, through(Schedule(1), script)) == []


def test_large_data_is_not_copied_for_a_trial(tmp_path):
    setup = """\
import numpy, tempfile, tracemalloc
table = numpy.ones(10**7)
mapped = numpy.asarray(numpy.memmap(tempfile.TemporaryFile(), mode="w+", shape=2**31))
tracemalloc.start()"""
    inner = "loss = loss * float(table[y.numpy()].mean() + mapped[y.numpy()].mean())"
    script = script_with(setup=setup, inner=inner, steps=", micro_batch_size=4", at_end="tracemalloc.get_traced_memory()[1] < table.nbytes")
    assert assert_as_plain(tmp_path, script, through(Schedule(1), script)) == []
    assert torch.load(tmp_path / "job/result.pt")[0][1] == [True]


IN_TURNS = {
    "first samples": dict(top="firsts = []", inner="firsts.append(x[0, 0].item())", at_end="firsts"),
    "in-batch negatives": dict(inner="loss = loss + F.cross_entropy(out @ out.T, torch.arange(len(x)))"),
    "batch normalization": dict(layer="nn.BatchNorm1d(6)", **COUNTERS["mean of batches"]),
    "micro-batches": dict(layer="nn.BatchNorm1d(6)", steps=", micro_batch_size=4", **COUNTERS["losses"]),
    "spread": dict(top="spread = 0", inner="spread += out.std().item()", each_epoch="spread"),
    "hidden state": dict(
        top="hidden = None",
        inner="hidden = out.detach() + (0 if hidden is None else hidden[: len(x)].mean(0))\nloss = loss + (out * hidden).mean()",
    ),
}


@pytest.mark.parametrize("name", IN_TURNS)
def test_the_trainers_take_turns_if_a_cut_changes_the_result(tmp_path, name):
    script = script_with(**IN_TURNS[name])
    warnings = assert_as_plain(tmp_path, script, through(CHURN, script))
    assert any("batches stay whole" in warning for warning in warnings)


CARRIED = {
    "count of steps": dict(top="taken = 0", step_end="taken += 1\noptimizer.param_groups[0]['lr'] = 0.1 / taken", at_end="taken"),
    "history of the main trainer": dict(
        top="history = {'loss': []}", step_end="if job.is_main:\n    history['loss'].append(step.loss)", at_end="history"
    ),
    "best weights": dict(
        top="best, weights = float('inf'), None",
        epoch_end="if epoch < best and job.is_main:\n    best, when, weights = epoch, job.step, copy.deepcopy(model.state_dict())",
        at_end="best, when, weights",
    ),
    "paths": dict(top="kept = []", epoch_end="kept.append(pathlib.Path(f'{epoch}.pt'))", at_end="[path.stem for path in kept]"),
    "durations": dict(top="times = []", step_end="times.append(time.process_time())", at_end="len(times)"),
}


@pytest.mark.parametrize("name", CARRIED)
def test_a_trainer_that_joins_or_resumes_gets_the_changed_variables(tmp_path, name):
    script = script_with(**CARRIED[name])
    assert assert_as_plain(tmp_path, script, through(CHURN, script)) == []
    with LocalJob(script, 2) as job:
        assert job.run(5).have_equal_states()


def test_a_variable_that_cannot_travel_stops_only_a_job_whose_main_trainer_lacks_it(tmp_path):
    script = script_with(top="best = None", epoch_end="if epoch == 0:\n    best = torch.ones(2**21)", at_end="best.sum()")
    assert assert_as_plain(tmp_path, script, through(Schedule(2, ((5, "join"),)), script)) == []
    with pytest.raises(ScriptError, match="without the value of 'best'"):
        run_job(script, Schedule(2, ((5, "resume"),)), tmp_path / "resumed")


STOPS = {
    "is not attached": dict(setup="other = torch.optim.SGD([nn.Parameter(torch.ones(1))], 0.1)", step_end="other.step()"),
    "job.is_main is false": dict(top="if job.is_main:\n    print()"),
    "changes 'table'": dict(top="table = torch.zeros(2**17)", inner="table[y] += 1", at_end="table.sum()"),
    "the buffer 'bank' changes": dict(
        setup="model.register_buffer('bank', torch.zeros(2**17), persistent=False)", inner="model.bank[y] += 1"
    ),
}


@pytest.mark.parametrize("cause", STOPS)
def test_another_difference_stops_the_job_unless_it_is_accepted(cause):
    script = script_with(**STOPS[cause])
    with LocalJob(script, 2) as job, pytest.raises(ScriptError, match=f"{cause}.*pass --accept-differences$"):
        job.finish()
    with LocalJob(script, 2, acceptDifferences=True) as job:
        job.finish()
        assert sum(cause in warning for warning in job.warnings) == 1


def test_a_difference_in_the_last_step_stops_the_job_before_its_last_lines():
    script = script_with(setup=STOPS["is not attached"]["setup"], step_end="if job.step == 12:\n    other.step()")
    with LocalJob(script, 2) as job:
        with pytest.raises(ScriptError, match="is not attached"):
            job.finish()
        assert not (job.cwd / "result.pt").exists()


def test_a_stop_leaves_the_state_of_the_previous_step():
    script = script_with(**STOPS["is not attached"])
    with LocalJob(script, acceptDifferences=True) as job:
        expected = job.run(1).checkpoint()["parameters"]
    with LocalJob(script) as job:
        with pytest.raises(ScriptError):
            job.run()
        assert torch.equal(job.checkpoint()["parameters"], expected)


def test_the_arguments_of_range_are_refused():
    with pytest.raises(ScriptError, match=r"for 10 epochs, write job.epochs\(10\)"), LocalJob(script_with(epochs="1, 11")):
        pass
