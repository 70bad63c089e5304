"""Lets a Keras file take the place of a model's Python file."""

import contextlib
import os
from collections.abc import Iterator
from typing import Any

import keras
from torch import nn

from ..compat.keras import name_optimizers_portably
from ..compat.versions import KERAS
from ..data.batches import Signature
from ..errors import UsageError
from ..model.tensors import Slot
from ..model_file.findings import Findings
from ..model_file.objective import LossSettings, Objective
from ..node.program import Program, seed_generators
from ..node.settings import Settings
from .archive import RefusedFileError, loss_kind, objects_in, only_entry, read_archive
from .loading import load_loss, load_metrics, load_model, load_optimizer
from .module import KerasModule, NamedInputsModule
from .objective import CompiledLoss, KerasObjective
from .optimizer import KerasOptimizer

# `KERAS_RESULT_FILE` of training/names/pytorch.ts
_RESULT_FILE = "model.keras"


class KerasProgram(Program):
    """`settings.compiled` lists what the job takes from the model's `compile` call. The file defines no Python names."""

    def __init__(self, settings: Settings) -> None:
        self.folder, self.file, self.seed = settings.source, settings.file, settings.seed
        self._settings = settings
        self.has_optimizer = "optimizer" in settings.compiled
        if settings.is_split:
            raise UsageError("a Keras model cannot be split; remove --shard and --pipeline")
        seed_generators(self.seed)
        with self._naming_file():
            self._archive = archive = read_archive(os.path.join(self.folder, self.file))
            self._model = load_model(archive)
            self._check_model()
            self._loss = None
            if "loss" in settings.compiled:
                weight = only_entry(archive.compiled.get("loss_weights"))
                self._loss = CompiledLoss(load_loss(archive), loss_kind(archive.loss), 1 if weight is None else weight)

    @contextlib.contextmanager
    def _naming_file(self) -> Iterator[None]:
        try:
            yield
        except RefusedFileError as error:
            raise UsageError(f"{self.file} {error}") from None

    def _check_model(self) -> None:
        model, settings = self._model, self._settings
        if not getattr(model, "inputs", None):
            raise RefusedFileError("has a model without inputs; begin it with keras.Input(shape), and save it again")
        if len(model.outputs) > 1:
            raise RefusedFileError(f"has {len(model.outputs)} outputs, but the data has one label; train it with your script and mesh run")
        layers = [node for node in objects_in(self._archive.model) if isinstance(node.get("config"), dict)]
        for config in (node["config"] for node in layers):
            if config.get("stateful"):
                raise RefusedFileError(f"has the stateful layer '{config.get('name')}', but batches are shuffled; set stateful=False")
            if {"float16", "mixed_float16"} & {str(config.get("name")), str(config.get("dtype"))}:
                raise RefusedFileError("computes in float16 without the job's loss scaling; save it in float32, and pass --precision fp16")
        if settings.sync_batch_norm and any(node["class_name"] == "BatchNormalization" for node in layers):
            raise UsageError("--sync-batch-norm does not apply to the layers of Keras; remove the flag")
        constrained = [variable.path for variable in model.trainable_variables if variable.constraint is not None]
        if constrained and settings.mode == "check" and (settings.own_rules or not self.has_optimizer):
            raise RefusedFileError(
                f"has a constraint on '{constrained[0]}', which only its compiled optimizer applies; compile the model, and pass "
                "neither --optimizer nor a strategy with an update rule of its own"
            )

    def value(self, name: str) -> Any:
        return None

    def warnings(self, own_data: bool) -> list[str]:
        return KERAS.warnings(keras.__version__)

    def build(self, builder: str) -> nn.Module:
        kind = KerasModule if len(self._model.inputs) == 1 else NamedInputsModule
        return kind(self._model, self._settings.loss, self._loss is not None and self._loss.takes_probabilities)

    def objective(self, model: nn.Module, signature: Signature, settings: LossSettings, findings: Findings) -> Objective:
        assert isinstance(model, KerasModule)
        return KerasObjective(model, signature, settings, findings, self._loss)

    def summary(self) -> list[str]:
        return [] if self._loss is None else [f"loss: {self._loss.name}, as compiled"]

    def optimizer(self, slots: list[Slot], notes: list[str]) -> KerasOptimizer:
        with self._naming_file():
            return KerasOptimizer(self._archive, self._model, slots, self._settings, notes)

    def save(self, folder: str) -> list[str]:
        """Writes the model with its current weights, compiled as the original was. The file appears once it is complete."""
        archive, model = self._archive, self._model
        # A model whose loss or optimizer the job could not load was trained with flags, and stays uncompiled.
        with contextlib.suppress(RefusedFileError):
            if archive.loss is not None and archive.optimizer is not None:
                metrics = {key: load_metrics(archive, key) for key in ("metrics", "weighted_metrics")}
                model.compile(load_optimizer(archive), load_loss(archive), only_entry(archive.compiled.get("loss_weights")), **metrics)
                # `load_model` warns of an optimizer without variables.
                model.optimizer.build(model.trainable_variables)
        temporary = os.path.join(folder, f".{os.getpid()}.{_RESULT_FILE}")
        name_optimizers_portably(model)
        keras.saving.save_model(model, temporary)
        with open(temporary, "rb") as file:
            os.fsync(file.fileno())
        os.replace(temporary, os.path.join(folder, _RESULT_FILE))
        return [_RESULT_FILE]
