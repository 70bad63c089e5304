"""Gives `self.log` the values of the whole batch, and lets only the main trainer use Lightning's loggers."""

import csv
import functools
import numbers
import os
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch

from gradmesh_engine.compat import lightning as compat
from gradmesh_engine.compat.patching import replaced
from gradmesh_engine.interface import Job, MainWrites, report_difference
from gradmesh_engine.user_functions import signature_of

from .._adapters.common import can_travel, shares_effects, takes_steps_together
from .._adapters.validation import IndivisibleError
from ._metrics import Metrics, MetricUse, Record

# A call of `self.log` as JSON: its `name`, `value`, `weight`, `size` in samples, and further arguments as `options`.
# For a torchmetrics object, its path is the `metric`. An entry with `records` instead of `options` has a batch's changes of that object.
# A micro-batch's entry, or its record of a single number, also has the `parts` from which the trials let the job compute the batch's.
Entry = dict[str, Any]
_REDUCTIONS = {torch.mean: "mean", torch.sum: "sum", torch.max: "max", torch.min: "min", "avg": "mean"}
_KEPT_ROWS = 10_000


class LogRecorder:
    """Notes what a module logs and adds to its metrics, so that any trainer can do the same later."""

    def __init__(self, module: Any) -> None:
        self.metrics = Metrics(module)
        self.shares_metrics = shares_effects() and takes_steps_together()
        self._module = module
        self._log = functools.partial(compat.lightning.LightningModule.log, module)
        self._signature = signature_of(self._log)
        self._calls: list[tuple[Any, dict[str, Any]]] = []
        self._records: list[tuple[MetricUse, Record]] = []
        self._is_recording = self._is_ahead = self._is_trial = False
        self._unshared: set[str] = set()

    def installed(self) -> AbstractContextManager[None]:
        return compat.redirecting_log(self._module, torch.compiler.disable(self._note_call))

    @contextmanager
    def recording(self, is_ahead: bool = False, is_trial: bool = False) -> Iterator[None]:
        """What cannot be recorded takes effect at once, except in a trial, and in a batch that is computed ahead of Lightning's loop."""
        self._calls, self._records = [], []
        self._is_recording, self._is_ahead, self._is_trial = True, is_ahead, is_trial
        try:
            with self.metrics.recording(self._records) if self._records_metrics else nullcontext():
                yield
        finally:
            self._is_recording = False

    @property
    def _records_metrics(self) -> bool:
        return bool(self.metrics.by_path) and (self._is_ahead or self.shares_metrics)

    def entries(self, batch: Any, loss: Any = None, loss_weight: float = 0, job: Job | None = None) -> list[Entry]:
        """Returns the recorded calls. With a `job`, they get their `parts` for `joined`, and a trial shows them to that job.

        Otherwise the loss counts as it does in the step's gradient, and other values by their samples.
        """
        entries = list(self._metric_entries(batch, loss, loss_weight, job))
        calls: Counter[str] = Counter()
        for value, options in self._calls:
            if id(value) in self.metrics.paths:
                entries.append({"name": options.pop("name"), "metric": self.metrics.paths[id(value)], "options": options})
                continue
            name, size = options.pop("name"), options.pop("batch_size", None) or _size_of(batch)
            weight = loss_weight if value is loss else float(size)
            number = float(value.detach() if isinstance(value, torch.Tensor) else value)
            entries.append({"name": name, "value": number, "weight": weight, "size": int(size), "options": options})
            if job is not None:
                calls[name] += 1
                label = name if calls[name] == 1 else f"{name} (call {calls[name]})"
                parts = entries[-1]["parts"] = {"label": label, "value": job.runner.log_part(label, number, options["reduce_fx"])}
                if options.get("on_epoch"):
                    parts["size"] = job.runner.log_part(f"batch_size of {label}", size, "sum")
        self._calls, self._records = [], []
        return entries

    def _metric_entries(self, batch: Any, loss: Any, loss_weight: float, job: Job | None) -> Iterator[Entry]:
        for use, record in self._records:
            path = self.metrics.paths[id(use.metric)]
            if self._is_ahead and use.depends_on_other_batches:
                raise IndivisibleError(f"its batches read the metric {path}")
            mean = use.mean_value
            if mean is not None:
                record["mean"] = torch.as_tensor(mean).item()
                record["weight"] = loss_weight if mean is loss else _size_of(batch)
            if job is not None and use.single_value is not None:
                record["parts"] = job.runner.log_part(path, torch.as_tensor(use.single_value).item())
            if self._is_trial:
                continue
            if self._is_ahead or can_travel(record):
                yield {"name": f"<{path}>", "metric": path, "records": [record]}
                continue
            self.metrics.apply(path, [record], needs_value=True)
            if path not in self._unshared:
                self._unshared.add(path)
                report_difference(f"the metric {path} sees only one trainer's samples; give it only tensors, numbers and strings")

    def log(self, entries: list[Entry]) -> None:
        calls = [entry for entry in entries if "options" in entry]
        for entry in entries:
            if "records" in entry:
                self._update_metric(entry["metric"], entry["records"], calls)
        for entry in calls:
            if "metric" in entry:
                self._log(entry["name"], self.metrics.by_path[entry["metric"]], **entry["options"])
            else:
                self._log(entry["name"], entry["value"], batch_size=entry["size"], **entry["options"])

    def _update_metric(self, path: str, records: list[Record], calls: list[Entry]) -> None:
        is_training = self._module.trainer.training
        on_step = [call["options"].get("on_step") for call in calls if call.get("metric") == path]
        self.metrics.apply(path, records, needs_value=any(on_step) or (is_training and None in on_step))
        if is_training:
            self.metrics.note_agreement(path)

    def _note_call(self, *args: Any, **kwargs: Any) -> None:
        if not self._is_recording:
            self._log(*args, **kwargs)
            return
        options = dict(self._signature.bind(*args, **kwargs).arguments)
        value, reduction = options.pop("value"), options.get("reduce_fx", "mean")
        options["reduce_fx"] = _REDUCTIONS.get(reduction, reduction)
        is_number = isinstance(value, numbers.Number) or (isinstance(value, torch.Tensor) and value.numel() == 1)
        is_metric = self._records_metrics and id(value) in self.metrics.paths
        if (is_number or is_metric) and options["reduce_fx"] in _REDUCTIONS.values():
            self._calls.append((value, options))
        elif self._is_ahead:
            raise IndivisibleError(f"another trainer cannot log its value {options['name']!r}")
        elif not self._is_trial:
            self._log(*args, **kwargs)


def joined(entries: list[Entry], job: Job) -> list[Entry]:
    """Returns the entries of a whole batch, given those of its micro-batches."""
    calls: dict[str, list[Entry]] = defaultdict(list)
    for entry in entries:
        if "parts" in entry:
            calls[entry["parts"]["label"]].append(entry)
    result = merged(entry for entry in entries if "parts" not in entry)
    for entry in result:
        records = entry.get("records", [])
        if len(records) > 1 and all("parts" in record for record in records):
            # The batch counts once, however many parts it has.
            value = job.runner.join_logged(entry["metric"], [record["parts"] for record in records])
            entry["records"] = [{"hasValue": records[0]["hasValue"], "calls": [("update", (value,), {})]}]
    for label, own in calls.items():
        parts = [entry["parts"] for entry in own]
        size = sum(entry["size"] for entry in own)
        if all("size" in part for part in parts):
            size = job.runner.join_logged(f"batch_size of {label}", [part["size"] for part in parts])
        value = job.runner.join_logged(label, [part["value"] for part in parts])
        result.append({"name": own[0]["name"], "value": value, "size": round(size), "options": own[0]["options"]})
    names = [entry["name"] for entry in entries]
    return sorted(result, key=lambda entry: names.index(entry["name"]))


def merged(entries: Iterable[Entry]) -> list[Entry]:
    """Returns one entry for each name, reduced as the module has asked for."""
    totals: dict[str, Entry] = {}
    for entry in entries:
        total = totals.get(entry["name"])
        if total is None or total.get("weight") == 0:
            totals[entry["name"]] = dict(entry)
        elif "records" in entry:
            total["records"] = total["records"] + entry["records"]
        elif "value" in entry and entry["weight"] > 0:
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
        self._stock_methods = {id(logger): logger.log_metrics for logger in trainer.loggers}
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
            self._stock_methods[id(logger)](metrics, step)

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
                self._stock_methods[id(logger)](metrics, step)
                logger.save()
