"""Lightning's callbacks, loggers and options give the stock results, also when trainers join, die and resume."""

import csv
import importlib.util
import os
import shutil
from pathlib import Path

import pytest
import torch
from local_job import LocalJob, train, train_through_churn
from problems import assert_same, distance, samples
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

lightning = pytest.importorskip("pytorch_lightning")

import torchmetrics  # noqa: E402
from pytorch_lightning import callbacks, loggers  # noqa: E402

import gradmesh.lightning  # noqa: E402


class Classifier(lightning.LightningModule):
    """The validation's labels are shifted, so its loss is lowest after a few epochs."""

    def __init__(self, normalizes=False):
        super().__init__()
        self.save_hyperparameters()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8) if normalizes else nn.Tanh(), nn.Linear(8, 2))

    def training_step(self, batch, index):
        scores = self.layers(batch[0])
        loss = functional.cross_entropy(scores, batch[1]) * (1 + index % 2 / 4)
        self.log("loss", loss, on_epoch=True)
        self.log_dict({"largest": scores.max()}, reduce_fx="max", on_step=False, on_epoch=True)
        return loss

    def validation_step(self, batch, index):
        self.log("error", functional.cross_entropy(self.layers(batch[0]), (batch[0][:, 0] > -0.1).long()) * (1 + index))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.2, momentum=0.5)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)]


def fit(folder, is_stock, make_options, module_class=Classifier, count=37):
    """An epoch has 5 batches. The result has the weights, and what the checkpoints and the logs in the folder hold."""
    folder.mkdir(exist_ok=True)
    os.chdir(folder)
    torch.manual_seed(0)
    module = module_class()
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
    strategy = "auto" if is_stock else gradmesh.lightning.Strategy("cpu")
    trainer = lightning.Trainer(strategy=strategy, accelerator="cpu", **quiet | {"max_epochs": 4} | make_options())
    loader = DataLoader(TensorDataset(*samples(count)), 8, shuffle=True, generator=torch.Generator().manual_seed(3))
    trainer.fit(module, loader, DataLoader(TensorDataset(*samples(21)), 4))
    # The default logger is TensorBoard's if that is installed. Each process begins an event file, whose name has the time and its id.
    events = sorted(Path().rglob("events.out.tfevents.*"))
    files = sorted(path for path in Path().rglob("*") if path.is_file() and path not in events)
    best = trainer.checkpoint_callback.best_model_path
    return {
        "names": [os.path.relpath(best), *map(str, files), *sorted({str(path.parent) for path in events})],
        "weights": module.state_dict(),
        "values": {
            "counters": [trainer.global_step, trainer.current_epoch],
            "checkpoints": [torch.load(path)["state_dict"] for path in (best, *files) if str(path).endswith(".ckpt")],
            "logs": [rows_of(path) for path in files if path.suffix == ".csv"],
            "events": scalars_of(events),
        },
    }


def rows_of(path):
    with open(path, newline="") as file:
        return [{name: float(value) for name, value in row.items() if value} for row in csv.DictReader(file)]


def scalars_of(event_files):
    """Returns the values by their names and steps. Lightning can also write them with tensorboardX, which has no reader."""
    if not event_files or importlib.util.find_spec("tensorboard") is None:
        return {}
    from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

    events = [event for path in event_files for event in LegacyEventFileLoader(str(path)).Load()]
    return {f"{value.tag} at {event.step}": value.simple_value for event in events for value in event.summary.value}


def assert_like_stock(result, expected):
    assert result["names"] == expected["names"]
    assert_same(result["weights"], expected["weights"])
    assert_same(result["values"], expected["values"])


@pytest.fixture(autouse=True)
def back_in_the_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def stopping_early():
    return {
        "max_epochs": 20,
        "callbacks": [callbacks.ModelCheckpoint(monitor="error", save_last=True), callbacks.EarlyStopping("error", patience=2)],
        "logger": loggers.CSVLogger("logs"),
        "log_every_n_steps": 2,
    }


def test_the_best_checkpoint_early_stopping_and_the_logs_survive_a_kill_and_a_resume_in_another_folder(tmp_path):
    expected = fit(tmp_path / "stock", True, stopping_early)
    steps = expected["values"]["counters"][0]
    assert 15 <= steps < 100 and f"step={steps - 10}.ckpt" in expected["names"][0]
    with LocalJob(lambda: fit(tmp_path / "first", False, stopping_early), 2) as job:
        job.run(2).join()
        job.run(1).kill()
        job.run(steps - 7).kill()
        job.join()
        assert job.run(1).have_equal_states()
        checkpoint, warnings = job.checkpoint(), job.warnings
    shutil.move(tmp_path / "first", tmp_path / "second")
    with LocalJob(lambda: fit(tmp_path / "second", False, stopping_early), 1, checkpoint) as job:
        assert_like_stock(job.finish(), expected)
        assert job.decisions["score"]["name"] == "error"
        assert warnings + job.warnings == []


@pytest.mark.parametrize("is_last", [False, True])
def test_the_next_main_trainer_writes_the_files_that_never_left_the_previous_one(tmp_path, is_last):
    def options():
        return stopping_early() | {"max_epochs": 1 if is_last else 2}

    folder = tmp_path / "job"
    with LocalJob(lambda: fit(folder, False, options), 2) as job:
        job.run(3)
        shutil.copytree(folder, tmp_path / "delivered")
        job.run(2).trainers.pop(0).kill()
        assert list(folder.rglob("*.ckpt"))
        shutil.rmtree(folder / "logs")
        shutil.copytree(tmp_path / "delivered/logs", folder / "logs")
        assert_like_stock(job.finish(), fit(tmp_path / "stock", True, options))


@pytest.mark.parametrize(
    "options",
    [
        {"accumulate_grad_batches": 2, "val_check_interval": 3, "logger": True, "log_every_n_steps": 1},
        {"accumulate_grad_batches": 3, "limit_train_batches": 0.8, "max_epochs": 5},
    ],
)
def test_accumulation_and_a_limit_of_batches_give_the_stock_result(tmp_path, options):
    expected = fit(tmp_path / "stock", True, options.copy, count=35 if "logger" in options else 43)
    result, warnings = train_through_churn(lambda: fit(tmp_path / "job", False, options.copy, count=35 if "logger" in options else 43))
    assert_like_stock(result, expected)
    assert warnings == []


AVERAGES = {
    "exponential": lambda: callbacks.WeightAveraging(avg_fn=torch.optim.swa_utils.get_ema_avg_fn(0.8)),
    "stochastic": lambda: callbacks.StochasticWeightAveraging(0.05, swa_epoch_start=1, annealing_epochs=2),
}


@pytest.mark.parametrize("kind", AVERAGES)
def test_the_averaged_weights_are_the_stock_ones_and_become_the_model_of_the_run(tmp_path, kind):
    def run(name):
        return fit(tmp_path / name, name == "stock", lambda: {"callbacks": [AVERAGES[kind]()]})

    expected = run("stock")
    assert distance(expected["weights"], fit(tmp_path / "plain", True, dict)["weights"]) > 0.01
    with LocalJob(lambda: run("job")) as job:
        job.run(7).join()
        job.run(4).kill()
        assert_like_stock(job.finish(), expected)
        assert_same(load_file(job.folder / "model.safetensors"), dict(expected["weights"]))
        assert job.warnings == []


def test_stochastic_averaging_measures_the_batch_normalization_after_the_last_step(tmp_path):
    def run(name):
        # The last pass draws an order of its own, so an epoch has one batch.
        return fit(tmp_path / name, name == "stock", lambda: {"callbacks": [AVERAGES["stochastic"]()]}, lambda: Classifier(True), 8)

    assert_same(train(lambda: run("job"))[0]["weights"], run("stock")["weights"])


class WithMetrics(Classifier):
    def __init__(self):
        super().__init__()
        self.accuracy = torchmetrics.Accuracy("binary")
        self.area = torchmetrics.AUROC("binary")
        self.group = torchmetrics.MetricCollection([torchmetrics.Precision("binary"), torchmetrics.Recall("binary")])
        self.correlation = torchmetrics.PearsonCorrCoef()
        self.mean_loss = torchmetrics.MeanMetric()
        self.worst = torchmetrics.MaxMetric()

    def training_step(self, batch, index):
        loss = super().training_step(batch, index)
        scores = self.layers(batch[0]).softmax(1)[:, 1]
        self.accuracy(scores, batch[1])
        self.mean_loss(loss)
        self.area.update(scores, batch[1])
        self.group.update(scores, batch[1])
        self.correlation.update(scores, batch[1].float())
        self.log_dict({"accuracy": self.accuracy, "mean": self.mean_loss}, on_epoch=True)
        self.log_dict({"area": self.area, "correlation": self.correlation}, on_step=False, on_epoch=True)
        self.log_dict(self.group, on_step=False, on_epoch=True)
        return loss

    def on_train_epoch_end(self):
        self.worst(self.mean_loss.compute())
        self.log("worst", self.worst.compute())

    def log(self, name, *args, **options):
        super().log(f"own_{name}", *args, **options)


def test_the_metrics_of_training_cover_all_samples_and_pass_once_through_an_override_of_log(tmp_path):
    def run(name):
        options = {"logger": loggers.CSVLogger("logs"), "log_every_n_steps": 1, "accumulate_grad_batches": 2, "max_epochs": 3}
        return fit(tmp_path / name, name == "stock", options.copy, WithMetrics)

    result, warnings = train_through_churn(lambda: run("job"))
    assert_like_stock(result, run("stock"))
    assert warnings == []


@pytest.mark.parametrize("accumulation", [1, 2])
def test_later_epochs_have_lightning_s_order_if_the_last_batch_is_full(tmp_path, accumulation):
    def options():
        return {"accumulate_grad_batches": accumulation}

    with LocalJob(lambda: fit(tmp_path / "job", False, options, count=40), 2) as job:
        job.run(7).kill()
        assert_like_stock(job.finish(), fit(tmp_path / "stock", True, options, count=40))
