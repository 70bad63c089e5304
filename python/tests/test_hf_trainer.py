"""The Trainer's best model, callbacks and evaluation give the stock results, also when trainers join, die and resume."""

import contextlib
import os
import shutil
from pathlib import Path

import pytest
import torch
from local_job import LocalJob, ScriptError, train
from problems import assert_same, distance, samples
from torch import nn
from torch.nn import functional

transformers = pytest.importorskip("transformers")
pytest.importorskip("accelerate")

from safetensors.torch import load_file  # noqa: E402

# These classes are imported on first use, which would happen again in every forked process.
from transformers import EarlyStoppingCallback, TrainingArguments  # noqa: E402

import gradmesh.hf  # noqa: E402
from gradmesh_engine.script.splits.split import Split  # noqa: E402


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))

    def forward(self, inputs, labels):
        scores = self.layers(inputs)
        return {"loss": functional.cross_entropy(scores, labels), "logits": scores}


def accuracy(prediction):
    return {"accuracy": (prediction.predictions == prediction.label_ids).mean(), "count": len(prediction.label_ids)}


def fit(folder, trainer_class, **options):
    """An epoch has 5 steps. The validation's labels are shifted, so its loss is lowest after a few epochs."""
    folder.mkdir(exist_ok=True)
    os.chdir(folder)
    torch.manual_seed(0)
    settings = {"eval_strategy": "epoch", "save_strategy": "epoch", "num_train_epochs": 20, "logging_steps": 3, "save_total_limit": 2}
    settings |= {"per_device_train_batch_size": 8, "per_device_eval_batch_size": 4, "optim": "sgd", "learning_rate": 0.3}
    quiet = {"disable_tqdm": True, "report_to": [], "use_cpu": True}
    arguments = TrainingArguments(str(folder / "out"), load_best_model_at_end=True, **quiet, **settings | options)
    trainer = trainer_class(
        Classifier(),
        arguments,
        train_dataset=[{"inputs": inputs, "labels": label} for inputs, label in zip(*samples(), strict=True)],
        eval_dataset=[{"inputs": inputs, "labels": (inputs[0] > -0.1).long()} for inputs in samples(21)[0]],
        compute_metrics=accuracy,
        preprocess_logits_for_metrics=lambda scores, _labels: scores.argmax(1),
        callbacks=[EarlyStoppingCallback(2)],
    )
    trainer.train()
    files = sorted(path for path in Path().rglob("*") if path.is_file())
    history = [
        {name: value for name, value in entry.items() if "time" not in name and "second" not in name} for entry in trainer.state.log_history
    ]
    return {
        "names": [os.path.relpath(trainer.state.best_model_checkpoint), *map(str, files)],
        "weights": trainer.model.state_dict(),
        "values": {"history": history, "checkpoints": [load_file(path) for path in files if path.suffix == ".safetensors"]},
    }


def assert_like_stock(result, expected):
    assert result["names"] == expected["names"]
    assert_same(result["weights"], expected["weights"])
    assert_same(result["values"], expected["values"])


@pytest.fixture(autouse=True)
def back_in_the_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def test_the_best_model_early_stopping_and_the_history_survive_a_kill_and_a_resume_in_another_folder(tmp_path):
    expected = fit(tmp_path / "stock", transformers.Trainer)
    steps = expected["values"]["history"][-1]["step"]
    assert 15 <= steps < 100 and expected["names"][0] == f"out/checkpoint-{steps - 10}"
    assert distance(*expected["values"]["checkpoints"]) > 0.01
    with LocalJob(lambda: fit(tmp_path / "first", gradmesh.hf.Trainer), 2) as job:
        job.run(2).join()
        job.run(steps - 9).kill()
        assert job.run(3).have_equal_states()
        checkpoint, warnings = job.checkpoint(), job.warnings
    shutil.move(tmp_path / "first", tmp_path / "second")
    with LocalJob(lambda: fit(tmp_path / "second", gradmesh.hf.Trainer), 1, checkpoint) as job:
        assert_like_stock(job.finish(), expected)
        assert_same(load_file(job.folder / "model.safetensors"), dict(expected["weights"]))
        assert job.decisions["score"]["name"] == "eval_loss"
        assert warnings + job.warnings == []


@pytest.mark.parametrize("fails", [False, True])
def test_the_best_model_is_written_once_also_if_the_end_of_the_training_fails(tmp_path, monkeypatch, fails):
    expected = fit(tmp_path / "stock", transformers.Trainer)["weights"]
    save_result = Split.save_result

    def count(*arguments):
        with open(tmp_path / "saves", "a") as file:
            file.write("x")
        return save_result(*arguments)

    monkeypatch.setattr(Split, "save_result", count)
    if fails:
        monkeypatch.setattr(EarlyStoppingCallback, "on_train_end", lambda *_, **__: 1 / 0)
    with LocalJob(lambda: fit(tmp_path / "job", gradmesh.hf.Trainer), 1) as job:
        with pytest.raises(ScriptError, match="ZeroDivisionError") if fails else contextlib.nullcontext():
            job.finish()
        assert_same(load_file(job.folder / "model.safetensors"), dict(expected))
    assert (tmp_path / "saves").read_text() == "x"


@pytest.mark.parametrize("max_steps", [5, 7])
def test_the_next_main_trainer_writes_a_checkpoint_that_never_left_the_previous_one(tmp_path, max_steps):
    with LocalJob(lambda: fit(tmp_path / "job", gradmesh.hf.Trainer, max_steps=max_steps), 2) as job:
        job.run(5).trainers.pop(0).kill()
        shutil.rmtree(tmp_path / "job/out/checkpoint-5")
        assert_like_stock(job.finish(), fit(tmp_path / "stock", transformers.Trainer, max_steps=max_steps))


def test_a_best_checkpoint_that_is_lost_is_an_error(tmp_path):
    with LocalJob(lambda: fit(tmp_path / "job", gradmesh.hf.Trainer, max_steps=7, metric_for_best_model="count")) as job:
        job.run(6)
        shutil.rmtree(tmp_path / "job/out/checkpoint-5")
        with pytest.raises(ScriptError, match=r"checkpoint-5 has not reached this trainer"):
            job.finish()


def test_the_operations_of_batches_of_any_size_are_counted_like_stock(tmp_path):
    class Counted(Classifier):
        main_input_name = "inputs"

        def num_parameters(self, exclude_embeddings):
            return sum(parameter.numel() for parameter in self.parameters())

    def operations(kind):
        data = [{"inputs": row, "labels": label} for row, label in zip(*samples(), strict=True)]
        trainer = kind(Counted(), TrainingArguments(tmp_path, num_train_epochs=1, save_strategy="no", use_cpu=True), train_dataset=data)
        trainer.train()
        return trainer.state.total_flos

    assert train(lambda: operations(gradmesh.hf.Trainer), 2)[0] == operations(transformers.Trainer) > 0
