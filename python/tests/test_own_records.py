"""What a framework's subclass logs or collects in each batch is what it would in one process, or else the job stops."""

import sys

import pytest
from generated.runner import Schedule, compare
from local_job import LocalJob, ScriptError
from unchanged.case import IGNORED, RESUMED, Case

transformers = pytest.importorskip("transformers")
pytest.importorskip("transformers.trainer")
pytest.importorskip("pytorch_lightning")

import torch  # noqa: E402

import gradmesh.hf  # noqa: E402

# The Trainer's steps have three batches, which four trainers cut and fewer keep whole.
CUT = Schedule(4, ((3, "kill"), (4, "join"), (5, "resume")))
MEASURING = """
import collections
class Mine(Trainer):
    batches = 100
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.stored, self.kept = collections.defaultdict(lambda: collections.defaultdict(list)), []
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        outputs = model(**inputs)
        scores = outputs.logits.detach()
        {}
        return outputs.loss
class Reading(TrainerCallback):
    def on_log(self, *_, **__):
        trainer.kept.append({{name: list(values) for name, values in trainer.stored.pop("train", {{}}).items()}})
trainer = create(Mine, classes, [Reading()])
trainer.train()
trainer.save_state()
torch.save([trainer.batches, trainer.kept], "records.pt")
"""
LOGGED = 'self.log({"mean": scores.mean().item(), "highest": scores.max().item(), "kind": "batch"})'
STORED = """self.batches += 1
        self.stored["train"]["mean"].append(scores.mean().item())"""
LOGGED_FIRST = f"if self.is_world_process_zero(): {LOGGED}"
STORED_FIRST = 'if self.state.is_world_process_zero: self.stored["train"]["mean"].append(scores.mean().item())'
# This is how the trainers of ms-swift 4.6 measure.
MEANS = """
import collections
class MeanMetric:
    def __init__(self):
        self.state, self.count = 0.0, 0
    def update(self, value):
        values = value if isinstance(value, list) else value.flatten().tolist()
        self.state, self.count = self.state + sum(values), self.count + len(values)
class Swift(Trainer):
    def __init__(self, *args, **kwargs):
        self.custom_metrics = {mode: collections.defaultdict(MeanMetric) for mode in ("train", "eval")}
        super().__init__(*args, **kwargs)
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        outputs = model(**inputs, num_items_in_batch=num_items_in_batch)
        means, labels = self.custom_metrics["train" if model.training else "eval"], inputs["labels"][:, 1:]
        means["token_acc"].update((outputs.logits[:, :-1].argmax(-1) == labels)[labels >= 0].tolist())
        means["first"].update(outputs.logits[:, 0].detach().mean())
        return (outputs.loss, outputs) if return_outputs else outputs.loss
    def log(self, logs, *args, **kwargs):
        for name, mean in self.custom_metrics["train" if self.model.training else "eval"].items():
            logs |= {name: mean.state / mean.count} if mean.count else {}
            mean.__init__()
        super().log(logs, *args, **kwargs)
train(Swift, eval_strategy="epoch")
"""
COLLECTING = """
class Collecting(Module):
    def __init__(self):
        super().__init__()
        self.trajectory, self.outputs, self.scores, self.total, self.epochs = [], [], [], 0.0, []
    def training_step(self, batch, batch_idx):
        loss = self.loss(batch)
        {}
        return loss
    def on_train_epoch_end(self):
        self.epochs.append([list(self.outputs), list(self.scores), self.total])
        self.outputs.clear()
        self.scores = []
module = train(Collecting(), max_epochs=2).model
torch.save([module.trajectory, module.epochs], "records.pt")
"""
RECORDS = """self.trajectory.append((self.global_step, loss.item()))
        self.outputs.append({"loss": loss, "n_samples": len(batch[0])})
        self.scores.append(self.layers(batch[0]).detach())
        self.total += loss.item() * len(batch[0])"""


@pytest.mark.parametrize("line", [LOGGED, STORED, LOGGED_FIRST, STORED_FIRST], ids=["logged", "stored", "logged first", "stored first"])
def test_the_metrics_of_a_trainers_subclass_cover_each_batch(line):
    Case("hf", MEASURING.format(line), schedule=CUT).check()


def test_the_means_of_ms_swift_cover_each_batch():
    Case("hf", MEANS, schedule=CUT).check()


def test_what_a_lightning_module_measures_on_the_first_process_covers_each_batch():
    lines = """if self.trainer.is_global_zero:
            self.log("input", batch[0].mean(), on_epoch=True, rank_zero_only=True)
            self.total += loss.item() * len(batch[0])"""
    saving = """torch.save(module.trainer.callback_metrics["input_epoch"], "input.pt")"""
    Case("lightning", COLLECTING.format(lines) + saving, schedule=Schedule(2)).check()


def test_a_logged_value_of_a_subclass_that_does_not_combine_stops_the_job():
    Case("hf", MEASURING.format('self.log({"spread": scores.std().item()})'), "refused", "'spread' is no mean", schedule=CUT).check()


def test_the_records_of_a_lightning_module_cover_each_batch():
    Case("lightning", COLLECTING.format(RECORDS), schedule=Schedule(2, RESUMED.events)).check()


@pytest.mark.parametrize(
    "line", ["self.outputs.append(batch[0].median())", "self.global_step == 3 and self.outputs.append(loss.item())"], ids=["median", "late"]
)
def test_a_record_without_a_rule_makes_the_trainers_take_turns(line):
    Case("lightning", COLLECTING.format(line), "warned", "the changes of 'outputs' .* do not add up", schedule=Schedule(2)).check()


def test_the_metrics_of_trls_experimental_trainers_cover_each_batch():
    pytest.importorskip("trl.experimental.cpo")
    from test_logged_values import PAIRS

    trainer = "experimental.cpo.CPOTrainer(transformers.LlamaForCausalLM(config), args=trl.experimental.cpo.CPOConfig(**settings)"
    script = Case("padding", "import trl.experimental.cpo" + PAIRS.format(trainer)).script()
    # Its loss is a mean over tokens beside one over pairs, so the trainers take turns.
    outcome = compare(script, script, Schedule(2, ((2, "join"), (3, "kill"))), ["batches stay whole"], IGNORED, adapts=True)
    assert outcome.kind == "warned", outcome.detail


class Averaging(gradmesh.hf.Trainer):
    """It stands for the Trainer of an installed library."""

    average = 0.0

    def compute_loss(self, model, inputs, **_):
        loss = (model(inputs["input"]) - 3 * inputs["input"]).square().mean()
        self.average = 0.9 * self.average + 0.1 * loss.item()
        return loss


class Warming(gradmesh.hf.Trainer):
    """So does this one. Its count matters only after some steps, so a joiner's first gradient agrees."""

    calls = 0

    def compute_loss(self, model, inputs, **_):
        loss = (model(inputs["input"]) - 3 * inputs["input"]).square().mean()
        self.calls += 1
        if self.calls > 5:
            loss = loss + model.weight.abs().sum()
        return loss


def test_a_joiner_without_a_value_of_a_library_that_the_loss_uses_stops_the_job(tmp_path, monkeypatch):
    monkeypatch.setattr(sys.modules[__name__], "__file__", "/site-packages/library.py")

    def script():
        arguments = transformers.TrainingArguments("out", num_train_epochs=1, use_cpu=True, save_strategy="no", disable_tqdm=True)
        Warming(torch.nn.Linear(1, 1), arguments, train_dataset=[{"input": value} for value in torch.randn(56, 1)]).train()

    with LocalJob(script, 1, cwd=tmp_path) as job:
        job.run(2).join()
        with pytest.raises(ScriptError, match=r"a trainer has joined or resumed after step 2, but Warming\.calls changes while a batch"):
            job.finish()


@pytest.mark.parametrize(("lost", "stops"), [(1, False), (0, True)], ids=["the joiner", "the main trainer"])
def test_a_joiner_without_a_value_of_a_library_cannot_become_the_main_trainer(tmp_path, monkeypatch, lost, stops):
    monkeypatch.setattr(sys.modules[__name__], "__file__", "/site-packages/library.py")

    def script():
        arguments = transformers.TrainingArguments("out", num_train_epochs=1, use_cpu=True, save_strategy="no", disable_tqdm=True)
        Averaging(torch.nn.Linear(1, 1), arguments, train_dataset=[{"input": value} for value in torch.randn(56, 1)]).train()

    with LocalJob(script, 1, cwd=tmp_path) as job:
        job.run(2).join()
        job.run(2).kill(lost)
        if stops:
            with pytest.raises(ScriptError, match=r"has joined or resumed after step 2, but Averaging\.average changes while a batch"):
                job.finish()
        else:
            job.finish()
            assert job.warnings[0].startswith("Averaging.average changes while a batch")
