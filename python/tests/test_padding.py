# also runs in: unchanged
"""A job computes less padding where that leaves the gradient as it is, and otherwise all that one process would."""

import functools
import itertools
import random
import types

import pytest
import torch
from generated.runner import Schedule, compare
from local_job import LocalJob
from torch._dynamo.utils import counters
from unchanged.case import Case, slow

from gradmesh_engine.data.lengths import MIN_TOKENS, CollateInParts, Sorting, sorted_parts
from gradmesh_engine.script.loaders.padding import sorting_for
from gradmesh_engine.script.step import StepRunner

pytest.importorskip("transformers.trainer")
pytest.importorskip("pytorch_lightning")

TWO = Schedule()
CHANGES = Schedule(2, ((2, "join"), (3, "kill"), (7, "resume")))
LOOP = """
model, total, seen = {model}(), 0.0, 0
optimizer, loader = torch.optim.SGD(model.parameters(), 0.05), DataLoader(samples, 16, collate_fn=pad)
{start}
        for batch in step:
            loss = model.compute(batch)
            loss.backward()
            {line}
        optimizer.step()
        optimizer.zero_grad()
torch.save(model.state_dict(), "result.pt")
"""
PLAIN = "for _ in range(2):\n    for step in zip(loader):"
ATTACHED = "import gradmesh\njob = gradmesh.attach(model, optimizer)\nfor _ in job.epochs(2):\n    for step in job.steps(loader{}):"
TAGS = "lambda rows: pad(rows) | {'labels': pad(rows)['input_ids'] % 3}"
MASKING = "lambda rows: (batch := pad(rows)) | {'input_ids': batch['input_ids'] * (torch.rand(batch['input_ids'].shape) < 0.9)}"
TEXTS = """
samples = [("".join(map(str, row["input_ids"].tolist())), row["labels"]) for row in samples]
with_lightning(Encoder(), lambda rows: pad([{"input_ids": torch.tensor([*map(int, text)]), "labels": label} for text, label in rows]))
"""
STREAM = """
class Stream(torch.utils.data.IterableDataset):
    rows = samples
    __iter__ = lambda self: iter(self.rows)
samples = Stream()
with_trainer(Encoder(), max_steps=6)
"""
TRANSLATION = """
import transformers
config = transformers.T5Config(vocab_size=10, d_model=64, d_kv=16, d_ff=1024, num_layers=1, num_heads=2, dropout_rate=0)
config.decoder_start_token_id, config.dense_act_fn = 0, "gelu"
model = transformers.T5ForConditionalGeneration(config)
model.register_forward_pre_hook(lambda _model, _args, batch: note(batch["input_ids"]), with_kwargs=True)
def collate(rows):
    tokens = pad(rows)["input_ids"]
    labels = pad_sequence([row["input_ids"][:: 3 + row["labels"]] for row in rows], True, -100)
    return transformers.BatchEncoding({"input_ids": tokens, "attention_mask": (tokens > 0).long(), "labels": labels})
with_trainer(model, collate, max_steps=3)
"""
PAIRS = """
class Ranker(Encoder):
    def loss(self, scores, mask, labels):
        return (scores[0::2, 0] - scores[1::2, 0]).sigmoid().mean()
with_lightning(Ranker())
"""
ANNEALED = """
class Annealed(Encoder):
    def loss(self, *values):
        self.calls += 1
        return super().loss(*values) / self.calls
model = Annealed()
model.calls = 0
with_lightning(model)
"""
NEEDS_ORDER = """
def ordered(rows):
    assert all(a["number"] < b["number"] for a, b in zip(rows, rows[1:]))
    return pad(rows)
samples = [row | {"number": number} for number, row in enumerate(samples)]
with_lightning(Encoder(), ordered)
"""
NEEDS_WIDTH = """
class Wide(Encoder):
    def loss(self, scores, mask, labels):
        assert scores.shape[1] > 16
        return super().loss(scores, mask, labels)
with_lightning(Wide())
"""
# From the second step on, neighbors are compared in two of three steps.
LATER_PAIRS = """
class Ranker(Encoder):
    def loss(self, scores, mask, labels):
        pairs = (scores[:-1:2, 0] - scores[1::2, 0]).sigmoid().mean()
        return super().loss(scores, mask, labels) + (number() % 3 > 0) * pairs
"""
# Without sorting, a trainer makes 116 calls, including those for the fingerprints of its data.
CURRICULUM = """
calls, plain_pad = 0, pad
def pad(rows):
    global calls
    calls += 1
    return plain_pad([row | {"labels": row["labels"] * (calls < 130)} for row in rows])
"""


@pytest.fixture
def passes(tmp_path, monkeypatch):
    """Returns the shapes that the stock script has computed, or the steps of the jobs."""
    counters.clear()
    monkeypatch.setenv("PASSES", str(tmp_path / "stock"))
    compute = StepRunner._compute

    def noting(runner, computation, values):
        monkeypatch.setenv("PASSES", str(tmp_path / ("trials" if computation.step.is_trial else "job")))
        return compute(runner, computation, values)

    monkeypatch.setattr(StepRunner, "_compute", noting)
    return lambda name="job": [tuple(map(int, line.split())) for line in (tmp_path / name).read_text().splitlines()]


def share_of_tokens(passes):
    job, stock = (sum(rows * width for rows, width in passes(name)) for name in ("job", "stock"))
    return job / stock


def run(lines, trainers=2, **settings):
    with LocalJob(Case("padding", lines).script(), trainers, adapts=True, **settings) as job:
        job.finish()
        return torch.load(job.folder / "result.pt"), " ".join(str(text) for _, text in job.notices)


def check_loop(model, line="pass", options="", before=""):
    stock = Case("padding", before + LOOP.format(model=model, start=PLAIN, line="pass")).script()
    outcome = compare(stock, Case("padding", before + LOOP.format(model=model, start=ATTACHED.format(options), line=line)).script(), TWO)
    assert outcome.kind == "right", outcome


@pytest.mark.parametrize(
    ("lines", "schedule"),
    [
        pytest.param("with_trainer(Encoder())", CHANGES, id="Trainer"),
        pytest.param(f"with_lightning(Tagger(), {TAGS}, num_workers=1)", TWO, id="a mean over tokens, in a worker", marks=slow),
        pytest.param(f"with_lightning(Tagger(), {TAGS}, 2)", Schedule(3), id="accumulation", marks=slow),
        pytest.param("with_lightning(Encoder(), as_object)", TWO, id="an object with time first", marks=slow),
        pytest.param("with_trainer(Encoder(), lambda rows: pad(rows, padding_side='left'))", TWO, id="left padding", marks=slow),
        pytest.param(TEXTS, TWO, id="a function that tokenizes", marks=slow),
        pytest.param(TRANSLATION, TWO, id="two padded axes", marks=slow),
        pytest.param(STREAM, TWO, id="a stream", marks=slow),
    ],
)
def test_sorted_parts_give_the_stock_weights_with_fewer_tokens(passes, lines, schedule):
    Case("padding", lines, schedule=schedule).check()
    assert share_of_tokens(passes) < 0.6


@pytest.mark.parametrize(
    ("line", "is_sorted"),
    [
        ("total += loss.item() * len(batch['labels']); seen += len(batch['labels'])", True),
        ("total += loss.item()", False),
        ("step.number == 5 and job.mean(loss)", False),
    ],
)
def test_an_attached_loop_is_sorted_if_its_code_allows_several_passes(passes, line, is_sorted):
    check_loop("Encoder", line)
    assert (share_of_tokens(passes) < 0.5) == is_sorted


@pytest.mark.parametrize(
    "lines",
    [
        pytest.param(PAIRS, id="neighbors are compared"),
        pytest.param(NEEDS_ORDER, id="the loader fails", marks=slow),
        pytest.param(NEEDS_WIDTH, id="the model fails", marks=slow),
    ],
)
def test_a_script_that_sorting_would_harm_is_only_cut(passes, lines):
    Case("padding", lines, schedule=TWO).check()
    assert {rows for rows, _ in passes()} == {8}


@pytest.mark.parametrize("event", ["replace", "resume"])
def test_sorting_stays_off_once_a_later_check_has_ended_it(passes, event):
    stock = "number = iter(range(12)).__next__\n" + LOOP.format(model="Ranker", start=PLAIN, line="pass")
    attached = "number = lambda: step.number\n" + LOOP.format(model="Ranker", start=ATTACHED.format(""), line="pass")
    scripts = (Case("padding", LATER_PAIRS + lines).script() for lines in (stock, attached))
    outcome = compare(*scripts, Schedule(2, ((3, event),)), ["no longer sorted"])
    assert outcome.kind == "warned", outcome


def test_a_collator_that_counts_its_calls_is_not_hurried(passes):
    check_loop("Encoder", before=CURRICULUM)


def test_counters_are_found_wherever_a_collator_keeps_them_but_a_cache_is_none():
    class Collator:
        calls = 0

        def __call__(self, rows):
            self.calls += 1

    def counts_calls(collate):
        CollateInParts.request = Sorting()
        return CollateInParts(collate)([1, 2])[0].counts_calls

    counter, cache = itertools.count(), {}
    noting = functools.partial(lambda rows, seen: seen.append(rows), seen=[])
    assert all(map(counts_calls, [Collator(), Collator().__call__, lambda rows: next(counter) // 100, noting]))
    assert not counts_calls(lambda rows: [cache.setdefault(row, row) for row in rows])


@slow
def test_a_counter_of_passes_is_named(passes):
    assert "calls' depends on the number of passes" in run(ANNEALED)[1]
    assert {rows for rows, _ in passes()} == {8}


@pytest.mark.parametrize("settings", [{"keepPadding": True}, {"ranks": 2}, {"trainers": 1}], ids=str)
def test_other_jobs_keep_their_division(passes, settings):
    assert "sorts" not in run("with_trainer(Encoder(), max_steps=2)", **settings)[1]
    assert {rows for rows, _ in passes()} in ({8}, {16})


@slow
def test_sorting_repeats_its_bits_with_random_masks_and_is_logged_once(passes):
    (first, log), (second, _) = (run(f"with_trainer(Encoder(), {MASKING}, max_steps=4)") for _ in range(2))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert log.count("sorts its samples by length") == 1


@pytest.mark.parametrize(
    "lines",
    [
        pytest.param("with_trainer(Pointer())", marks=slow),
        "samples = samples_of(lambda index: 12 if index == 61 else 6)\nwith_lightning(Pointer(), as_object, num_workers=1)",
        pytest.param("samples = samples_of(lambda index: 12 if index % 16 == 13 else 6)\nwith_lightning(Pointer())", marks=slow),
        pytest.param(STREAM.replace("Encoder", "Pointer"), marks=slow),
    ],
    ids=["Trainer", "one long sample in a later step", "only one trainer has long samples", "a stream"],
)
def test_a_loss_that_sees_the_padding_gets_that_of_the_whole_batch_on_all_trainers(passes, lines):
    Case("padding", lines, schedule=Schedule(2, ((2, "join"), (3, "kill"), (5, "resume")))).check()
    assert max(rows for rows, _ in passes()) == 8


@slow
def test_micro_batches_get_that_padding_too(passes):
    check_loop("Pointer", options=", micro_batch_size=4")


@slow
def test_random_masks_do_not_hide_the_effect_of_padding(passes):
    assert "the loss depends on the padding, so" in run(f"with_trainer(Pointer(), {MASKING}, max_steps=2)")[1]


@slow
def test_padding_that_begins_late_is_named(passes):
    lines = "samples = samples_of(lambda index: 12 if index == 301 else 6, 320)\nwith_lightning(Pointer())"
    Case("padding", lines, "refused", "depends on the padding, which the job has found only in step 19", schedule=TWO).check()


@slow
def test_the_checks_of_a_run_of_40_steps_take_few_passes(passes):
    run("with_trainer(Encoder(), max_steps=40)")
    # Two checks come first, and the others after steps 1 and 8, in the second epoch, and near the end.
    assert len(passes("trials")) <= 2 * 6 * 3


@pytest.mark.parametrize("seed", range(20))
def test_the_parts_have_each_sample_once_and_pay_for_their_passes(seed):
    draw = random.Random(seed)
    lengths = [(int(draw.expovariate(0.02)), draw.randrange(9)) for _ in range(draw.randrange(4, 70))]
    cost = draw.uniform(10, 300)
    parts = sorted_parts(lengths, cost)

    def tokens(rows):
        return len(rows) * sum(max(lengths[row][axis] for row in rows) for axis in (0, 1))

    assert sorted(row for rows in parts for row in rows) == list(range(len(lengths)))
    assert all(len(rows) >= 2 and tokens(rows) >= MIN_TOKENS * len(rows) for rows in parts)
    assert sum(map(tokens, parts)) + cost * (len(parts) - 1) <= tokens(range(len(lengths)))


def parts_on(kind, model, lengths):
    sorting = sorting_for(model, torch.device(kind))
    return sorted_parts(lengths, sorting.pass_tokens, sorting.launch_tokens)


@pytest.fixture
def h100(monkeypatch):
    properties = types.SimpleNamespace(total_memory=80e9, major=9, multi_processor_count=132)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: properties)
    return properties


def test_a_gpu_needs_a_larger_saving_and_room_for_a_sum(h100):
    model = torch.nn.TransformerEncoderLayer(768, 12, 3072, device="meta")
    lengths = [(20,)] * 12 + [(128,)] * 4
    assert [len(parts_on(kind, model, own)) for kind, own in (("cpu", lengths), ("cuda", 8 * lengths), ("cuda", 128 * lengths))] == [
        2,
        1,
        2,
    ]
    h100.total_memory = 2**27
    assert sorting_for(model, torch.device("cuda")) is None


@pytest.mark.parametrize("teraflops", [100, 400, 990])
def test_sorting_does_not_slow_a_gpu_that_waits_for_its_launches(h100, teraflops):
    """A frozen model of a billion weights in 200 tensors takes 40 ms to launch, and computes meanwhile."""
    model = torch.nn.Sequential(*(torch.nn.Linear(2236, 2236, bias=False, device="meta") for _ in range(200))).requires_grad_(False)
    model[0].requires_grad_(True)
    draw, sorted_batches = random.Random(0), 0
    for _ in range(100):
        lengths = [(min(2048, 16 + int(draw.lognormvariate(5, 1))),) for _ in range(draw.choice([8, 16, 64]))]
        parts = parts_on("cuda", model, lengths)
        whole, *apart = (
            max(0.04, 4e9 * len(rows) * max(lengths[row][0] for row in rows) / teraflops / 1e12) for rows in [range(len(lengths)), *parts]
        )
        assert sum(apart) <= whole
        sorted_batches += len(parts) > 1
    assert sorted_batches > 0
