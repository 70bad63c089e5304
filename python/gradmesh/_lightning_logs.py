"""Gives `self.log` the values of the whole batch, and lets only the main trainer use Lightning's loggers."""

import csv
import inspect
import numbers
import os
import sys
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from gradmesh_engine.compat import lightning as compat
from gradmesh_engine.compat.patching import replaced
from gradmesh_engine.script.main_writes import MainWrites

# A call of `self.log` as JSON: its `name`, `value`, `weight`, `size` in samples, and further arguments as `options`.
Entry = dict[str, Any]
_REDUCTIONS = {torch.mean: "mean", torch.sum: "sum", torch.max: "max", torch.min: "min", "avg": "mean"}
_KEPT_ROWS = 10_000


class LogRecorder:
    """Notes the numbers that a module logs, so that they can be logged later on any trainer. A torchmetrics object is logged at once."""

    def __init__(self, module: Any) -> None:
        self._module, self._log = module, module.log
        self._signature = inspect.signature(module.log)
        self._calls: list[tuple[Any, dict[str, Any]]] = []
        # The compiler would take a new function for a reason to compile again.
        self._note = torch.compiler.disable(self._note_call)

    @contextmanager
    def recording(self) -> Iterator[None]:
        self._calls = []
        with compat.redirecting_log(self._module, self._note):
            yield

    def entries(self, batch: Any, loss: Any = None, loss_weight: float = 0) -> list[Entry]:
        """Returns the recorded calls. The loss counts as it does in the step's gradient, and other values by their samples."""
        entries = []
        for value, options in self._calls:
            name, size = options.pop("name"), options.pop("batch_size", None) or _size_of(batch)
            weight = loss_weight if value is loss else float(size)
            number = float(value.detach() if isinstance(value, torch.Tensor) else value)
            entries.append({"name": name, "value": number, "weight": weight, "size": int(size), "options": options})
        self._calls = []
        return entries

    def log(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            self._log(entry["name"], entry["value"], batch_size=entry["size"], **entry["options"])

    def _note_call(self, *args: Any, **kwargs: Any) -> None:
        options = dict(self._signature.bind(*args, **kwargs).arguments)
        value, reduction = options.pop("value"), options.get("reduce_fx", "mean")
        options["reduce_fx"] = _REDUCTIONS.get(reduction, reduction)
        is_number = isinstance(value, numbers.Number) or (isinstance(value, torch.Tensor) and value.numel() == 1)
        if is_number and options["reduce_fx"] in _REDUCTIONS.values():
            self._calls.append((value, options))
        else:
            self._log(*args, **kwargs)


def merged(entries: Iterable[Entry]) -> list[Entry]:
    """Returns one entry for each name, reduced as the module has asked for."""
    totals: dict[str, Entry] = {}
    for entry in entries:
        total = totals.get(entry["name"])
        if total is None or total["weight"] == 0:
            totals[entry["name"]] = dict(entry)
        elif entry["weight"] > 0:
            values, weight = (total["value"], entry["value"]), total["weight"] + entry["weight"]
            mean = (values[0] * total["weight"] + values[1] * entry["weight"]) / weight
            reduced = {"mean": mean, "sum": sum(values), "max": max(values), "min": min(values)}
            total |= {"value": reduced[entry["options"]["reduce_fx"]], "weight": weight, "size": total["size"] + entry["size"]}
    return list(totals.values())


def _size_of(batch: Any) -> int:
    try:
        return int(compat.imported("utilities.data").extract_batch_size(batch))
    except compat.imported("utilities.exceptions").MisconfigurationException:
        # Lightning needs the size only for a mean over the epoch. Batches without a tensor count equally.
        return 1


def postpone_config_savers(trainer: Any) -> list[Any]:
    """Returns the callbacks with which LightningCLI would save its configuration on each trainer, and fail if the file exists."""
    cli = sys.modules.get(f"{compat.lightning.__name__}.cli")
    savers = [own for own in trainer.callbacks if cli is not None and isinstance(own, cli.SaveConfigCallback) and not own.already_saved]
    for saver in savers:
        saver.already_saved = True
    return savers


def open_shared_runs(trainer: Any) -> None:
    """All trainers need the ids of the job's runs in W&B and MLflow, after which Lightning names the folder of its checkpoints."""
    loggers = compat.imported("loggers")
    for logger in trainer.loggers:
        if isinstance(logger, loggers.WandbLogger | loggers.MLFlowLogger):
            _ = logger.experiment


class MainLoggers:
    """The loggers start on a trainer when it becomes the main one, and continue in the folder of the previous one."""

    def __init__(self, trainer: Any, writes: MainWrites, logs_hyperparameters: bool, config_savers: list[Any]) -> None:
        self._config_savers = config_savers
        self._trainer, self._writes, self._logs_hyperparameters = trainer, writes, logs_hyperparameters
        self._is_started = False
        # Whether the job had taken steps before this script began.
        self.is_resumed = False
        # Lightning's count of steps when the job began.
        self.first_step = 0
        # For each CSV logger, the latest rows that another trainer was to write.
        self._unwritten: dict[int, deque[tuple[dict[str, Any], int]]] = defaultdict(lambda: deque(maxlen=_KEPT_ROWS))

    def follow(self, is_main: bool) -> None:
        compat.set_rank(is_main)
        was_started, self._is_started = self._is_started, is_main
        if not is_main or was_started:
            return
        for logger in self._trainer.loggers:
            if isinstance(logger, compat.imported("loggers").CSVLogger):
                self._continue_file(logger)
        if self._logs_hyperparameters:
            compat.log_hyperparameters(self._trainer)
        if self._trainer.global_step == self.first_step:
            self._save_configuration()

    def _save_configuration(self) -> None:
        trainer = self._trainer
        for saver in self._config_savers:
            # The other trainers do not take part, and an earlier main trainer may have written the file.
            with replaced(saver, already_saved=False, overwrite=True), replaced(trainer.strategy, broadcast=lambda value, src=0: value):
                saver.setup(trainer, trainer.lightning_module, trainer.state.fn)

    def log_metrics(self, logger: Any, metrics: dict[str, Any], step: int | None = None) -> None:
        def write() -> None:
            self.follow(is_main=True)
            type(logger).log_metrics(logger, metrics, step)

        if self._is_started or not isinstance(logger, compat.imported("loggers").CSVLogger):
            self._writes.do(write)
        elif step is not None:
            self._unwritten[id(logger)].append((dict(metrics), step))

    def _continue_file(self, logger: Any) -> None:
        """A new writer would delete the file, and must know its columns. A run that has logged nothing yet does start anew."""
        path, rows = os.path.join(logger.log_dir, "metrics.csv"), []
        if (self.is_resumed or self._trainer.global_step > 0) and os.path.isfile(path):
            with open(path, newline="") as file:
                reader = csv.DictReader(file)
                rows, columns = list(reader), list(reader.fieldnames or ())
            compat.append_to_csv(logger, columns)
        # The file reaches the other nodes only every few seconds.
        last_step = int(rows[-1]["step"]) if rows else -1
        last_names = [{name for name in row if row[name]} for row in rows if row["step"] == str(last_step)]
        prefix = compat.metric_prefix(logger)
        for metrics, step in self._unwritten.pop(id(logger), ()):
            if step > last_step or (step == last_step and {"step", *(prefix + name for name in metrics)} not in last_names):
                type(logger).log_metrics(logger, metrics, step)
                logger.save()
