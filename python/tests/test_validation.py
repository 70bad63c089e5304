# also runs in: unchanged
"""The trainers divide a framework's validation if its effects can be repeated, and its results are the stock ones either way."""

import textwrap

import pytest
from generated.results import first_difference
from generated.runner import Schedule, run_in_fork
from local_job import LocalJob
from unchanged import hf_cases, lightning_cases
from unchanged.case import IGNORED, slow

pytest.importorskip("transformers")
pytest.importorskip("pytorch_lightning")

# Each fork would otherwise import these again.
import unchanged.hf_program  # noqa: F401

import gradmesh.hf
import gradmesh.lightning  # noqa: F401

# A script counts its batches through a descriptor, because the job would see a counter as an effect.
COUNTING = """
import os
counter = os.open(os.getcwd() + ".count", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
def count():
    os.write(counter, b"x")
"""
# A validation has 10 batches.
VALIDATING = """
import collections, torchmetrics
from torchmetrics import classification
class Validating(Module):
    def __init__(self):
        super().__init__()
        self.kept = []
        self.prepare()
    def prepare(self):
        pass
    def val_dataloader(self):
        return DataLoader(dataset, 4)
    def validation_step(self, batch, batch_idx, dataloader_idx=0):
        count()
        self.log("error", self.loss(batch) + dataloader_idx)
        return self.measure(self.layers(batch[0]).softmax(1)[:, 1], batch[1], batch_idx)
def validate(module, **options):
    trainer = train(module, max_epochs=2, limit_train_batches=2, num_sanity_val_steps=1, enable_checkpointing=False, **options)
    torch.save([dict(trainer.callback_metrics, loss=None), module.kept], "validated.pt")
"""
METRICS = """
class Mine(Validating):
    def prepare(self):
        self.area = classification.BinaryAUROC()
        self.group = torchmetrics.MetricCollection([classification.BinaryPrecision(), classification.BinaryRecall()])
        self.correlation = torchmetrics.PearsonCorrCoef()
        self.matrix = classification.MulticlassConfusionMatrix(20)
        self.latest = torchmetrics.wrappers.Running(torchmetrics.SumMetric(), 3)
        self.worst = torchmetrics.MinMetric()
        self.outputs = collections.defaultdict(list)
    def measure(self, scores, labels, index):
        self.area(scores, labels)
        self.group.update(scores, labels)
        self.correlation.update(scores, labels.float())
        self.matrix.update((scores * 19).long(), labels)
        self.latest(scores.sum())
        self.log_dict(self.group)
        self.log_dict({"area": self.area, "correlation": self.correlation})
        self.outputs["scores"].append(scores)
    def on_validation_epoch_end(self):
        self.worst(self.area.compute())
        self.kept.append([torch.cat(self.outputs.pop("scores")), self.matrix.compute(), self.latest.compute(), self.worst.compute()])
validate(Mine())
"""


def measuring(*lines, options=""):
    body = textwrap.indent("\n".join(lines), " " * 8)
    return f"class Mine(Validating):\n    def measure(self, scores, labels, index):\n{body}\nvalidate(Mine(), {options})"


def extra_batches(script, tmp_path, run=LocalJob.finish, **settings):
    """Compares the files of two trainers with stock's, and returns how many more batches the two have computed together."""
    stock, folder = tmp_path / "stock", tmp_path / "job"
    assert run_in_fork(script, stock) is None
    folder.mkdir()
    with LocalJob(script, 2, cwd=folder, adapts=True, **settings) as job:
        run(job)
        assert job.warnings == []
    assert first_difference(stock, folder, ignored=rf"{IGNORED}|README") is None
    return (tmp_path / "job.count").stat().st_size - (tmp_path / "stock.count").stat().st_size


def with_lightning(lines):
    return lightning_cases.case(COUNTING + VALIDATING + lines).script()


def losing_main_trainer_in_step_4(job):
    """The sums after that step fail, as they do if a trainer dies before it has delivered its share of the validation."""
    job.run(3).interrupts_sums = True
    job.run(1).interrupts_sums = False
    job.trainers.pop(0).kill()
    job.finish()


TWO_LOADERS = """
loaders = [DataLoader(dataset, 4, num_workers=1), DataLoader(list(DataLoader(dataset, 5)), None)]
Validating.val_dataloader = lambda self: loaders
"""
BATCH_HOOK = "Validating.on_validation_batch_end = lambda self, outputs, batch, index: self.kept.append(outputs + batch[1])\n"
# Both trainers run the sanity check, and the first batch of both validations.
DIVIDED = {
    "metrics and a list": (METRICS, 3),
    "two loaders with a limit": (TWO_LOADERS + measuring("self.kept += [index, scores]", options="limit_val_batches=7"), 6),
    "a hook with the batch and the outputs": (BATCH_HOOK + measuring("return scores"), 3),
    "a special first batch": (measuring("if index == 0: self.first = scores", "self.kept.append(self.first.sum() + scores)"), 5),
}
RUNNING = "Validating.prepare = lambda self: setattr(self, 'total', torchmetrics.SumMetric())\n"
EMPTYING = "Validating.on_validation_epoch_end = lambda self: self.log('sum', sum(len(self.kept.pop()) for _ in self.kept[:]))\n"
UNDIVIDED = {
    "a global sum": "total = torch.zeros(())\n" + measuring("self.log('total', total.add_(scores.sum()))"),
    "a sum of later batches": "Validating.total = 0\n" + measuring("if index > 6: self.total += 1", "self.kept.append(self.total)"),
    "a list with a limit": measuring("if len(self.kept) < 18: self.kept.append(scores)"),
    "a running metric": RUNNING + measuring("self.total.update(scores)", "self.log('total', self.total.compute())"),
    "objects that cannot travel": EMPTYING + measuring("self.kept.append(range(index))"),
}


@pytest.mark.parametrize(("lines", "extra"), DIVIDED.values(), ids=DIVIDED)
def test_lightning_divides_its_validation(lines, extra, tmp_path):
    assert extra_batches(with_lightning(lines), tmp_path) == extra


@slow
@pytest.mark.parametrize("lines", UNDIVIDED.values(), ids=UNDIVIDED)
def test_each_trainer_runs_a_validation_whose_effects_cannot_be_repeated(lines, tmp_path):
    assert extra_batches(with_lightning(lines), tmp_path) >= 21


def test_each_trainer_runs_a_validation_that_writes_files(tmp_path):
    script = with_lightning(measuring("open(f'{index}.txt', 'w').close()"))
    (tmp_path / "journal").touch()
    assert extra_batches(script, tmp_path, journal=str(tmp_path / "journal")) == 21


@slow
def test_the_replicas_of_a_sharded_model_give_the_stock_validation():
    lines = """
        Module.val_dataloader = lambda self: DataLoader(dataset, 6)
        trainer = lightning.Trainer(accelerator="cpu", max_epochs=2, limit_train_batches=2, logger=False, enable_checkpointing=False)
        trainer.fit(Module())
        with open("error.json", "w") as file:
            file.write(str(trainer.callback_metrics["error"].item()))
    """
    lightning_cases.case(lines, schedule=Schedule(2, split="shard")).check()


def test_lightning_computes_the_batches_of_a_lost_trainer(tmp_path):
    assert extra_batches(with_lightning(METRICS), tmp_path, losing_main_trainer_in_step_4) == 12


# An evaluation has 5 batches, and the last is short.
EVALUATING = "evaluating = dict(max_steps=4, eval_strategy='steps', eval_steps=2, per_device_eval_batch_size=2, save_strategy='no')\n"
SUBCLASS = """
class Mine(Trainer):
    seen = []
    def prediction_step(self, model, inputs, *args, **kwargs):
        count()
        self.seen.append(self.accelerator.gather_for_metrics(inputs["input_ids"]))
        return super().prediction_step(model, inputs, *args, **kwargs)
def metrics(found):
    return {"sum": (found.predictions[:, 0] * found.inputs[:, 0] + found.label_ids).sum()}
train(Mine, classes, metrics=metrics, include_for_metrics=["inputs"], eval_accumulation_steps=2, **evaluating)
torch.save(Mine.seen, "seen.pt")
"""
OWN_LOOP = """
class Mine(Trainer):
    def evaluation_loop(self, dataloader, **options):
        output = super().evaluation_loop(dataloader, **options)
        output.metrics["eval_tokens"] = sum(int(batch["input_ids"].sum()) for batch in dataloader)
        return output
    def compute_loss(self, model, *args, **kwargs):
        model.training or count()
        return super().compute_loss(model, *args, **kwargs)
train(Mine, classes, **evaluating | dict(eval_steps=4))
"""
SFT = """
import datasets, tokenizers, transformers, trl
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(word): word for word in range(16)}, "0"))
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="0", pad_token="0")
data = datasets.Dataset.from_list([{"input_ids": row[mask].tolist()} for row, mask in zip(tokens, masks)])
model = create().model
model.transformer.register_forward_pre_hook(lambda layer, _: None if layer.training else count())
arguments = trl.SFTConfig("out", **evaluating, optim="sgd", learning_rate=0.1, use_cpu=True, bf16=False)
trainer = trl.SFTTrainer(model, arguments, train_dataset=data, eval_dataset=data.select(range(9)), processing_class=tokenizer)
trainer.train()
trainer.save_state()
"""


@slow
@pytest.mark.parametrize(("lines", "extra"), [(SUBCLASS, 2), (OWN_LOOP, 1), (SFT, 2)], ids=["subclass", "own loop", "TRL"])
def test_a_subclass_of_the_trainer_divides_its_evaluation(lines, extra, tmp_path):
    if lines is SFT:
        pytest.importorskip("trl.trainer.sft_trainer")
    assert extra_batches(hf_cases.case(COUNTING + EVALUATING + lines).script(), tmp_path) == extra


def test_the_trainer_computes_the_batches_of_a_lost_trainer(tmp_path):
    assert extra_batches(hf_cases.case(COUNTING + EVALUATING + SUBCLASS).script(), tmp_path, losing_main_trainer_in_step_4) == 6
