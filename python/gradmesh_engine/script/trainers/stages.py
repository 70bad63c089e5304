"""Lets a script train several times. Each loop over epochs is a stage, and training/trainer/script/stages.ts is the other side."""

import os
from dataclasses import dataclass

import torch

from ...errors import UsageError
from ...model.state_dict import read_metadata, read_tensors, save_tensors
from ...node.settings import Settings
from ..objects import packing
from ..splits.split import Split
from ..state.script_state import ScriptState
from .files import ScriptFiles
from .trainer import Limits, LoneTrainer, Trainer

_FORMAT = {"gradmesh_stage": "1"}


@dataclass
class Stage:
    """What one loop over epochs works with."""

    state: ScriptState
    split: Split
    trainer: Trainer
    settings: Settings
    # Whether to check the script's loss when a batch is first divided, and to let the trainers be compared.
    checks_loss: bool


class StageFile:
    """The arenas at the end of a stage. It is among the script's files, so it reaches every trainer and a resumed run."""

    def __init__(self, output_dir: str, number: int) -> None:
        self._name = f"gradmesh-stages/{number}.safetensors"
        self._path = os.path.join(output_dir, self._name)

    def write(self, parameters: torch.Tensor, state: torch.Tensor) -> None:
        os.makedirs(os.path.dirname(self._path), exist_ok=True)
        save_tensors({"parameters": parameters, "state": state}, self._path, _FORMAT)

    def read(self) -> tuple[torch.Tensor, torch.Tensor]:
        try:
            tensors = read_tensors(self._path, self._name)
        except FileNotFoundError:
            raise UsageError(
                f"output/{self._name} with the result of an earlier stage is missing; resume from the run's whole folder"
            ) from None
        if not _FORMAT.items() <= read_metadata(self._path).items():
            raise UsageError(f"output/{self._name} has an unknown format; use the release of gradmesh that wrote it")
        return tensors["parameters"], tensors["state"]


class IdleTrainer(LoneTrainer):
    """Stands for the trainer of a job that has not begun its loop over epochs."""

    is_main = False
    is_on_mesh = True

    def __init__(self, state: ScriptState, output_dir: str) -> None:
        super().__init__(state)
        self.output_dir = output_dir


class PastTrainer(IdleTrainer):
    """Gives a script no epoch of a stage that the job has finished, but its result."""

    def __init__(self, state: ScriptState, split: Split, files: ScriptFiles, number: int) -> None:
        super().__init__(state, files.output_dir)
        self._files = files
        self._replica = split.replica
        self._number = number

    @property
    def is_stopped(self) -> bool:
        return True

    def begin(self, limits: Limits) -> None:
        self._files.skip_stage(self._number)
        parameters, state = StageFile(self.output_dir, self._number).read()
        if len(parameters) != self._replica.sum.floats:
            raise UsageError(f"the script trains another model in stage {self._number} than when its run was saved; start a new run")
        self._state.restore(packing.unpack(state, uploads=False))
        self._replica.load(parameters)
