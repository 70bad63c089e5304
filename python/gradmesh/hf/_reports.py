"""Starts the callbacks of the Trainer's `report_to` on a trainer only when it becomes the main one."""

import os
import socket
from typing import Any

from transformers.integrations import integration_utils as integrations

from gradmesh_engine.compat.patching import replaced
from gradmesh_engine.compat.trackers import tensorboard_folder
from gradmesh_engine.interface import tracked_runs


class MainReports:
    """W&B and MLflow start on all trainers, because the script's own callbacks may use their runs, which the job shares."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._waiting: list[Any] = []
        runs = tracked_runs()
        if runs is None:
            return
        kinds = tuple(kind for name, kind in integrations.INTEGRATION_TO_CALLBACK.items() if name not in ("wandb", "mlflow"))
        self._waiting = [callback for callback in trainer.callback_handler.callbacks if type(callback) in kinds]
        for callback in self._waiting:
            trainer.remove_callback(callback)
            if isinstance(callback, integrations.TensorBoardCallback):
                # In transformers 4 the arguments have the folder, whose default ends in the machine's name.
                owner = callback if hasattr(callback, "logging_dir") else trainer.args
                if owner.logging_dir is None or str(owner.logging_dir).endswith(f"_{socket.gethostname()}"):
                    owner.logging_dir = os.path.join(trainer.args.output_dir, tensorboard_folder(runs))

    def start(self, is_first_step: bool) -> None:
        trainer, state = self._trainer, self._trainer.state
        if not self._waiting:
            return
        handler = trainer.callback_handler
        with replaced(handler, callbacks=self._waiting):
            handler.call_event("on_train_begin", trainer.args, state, trainer.control)
            # These are the results of `eval_on_start`.
            for entry in state.log_history if is_first_step else []:
                logs = {name: value for name, value in entry.items() if name != "step"}
                handler.call_event("on_log", trainer.args, state, trainer.control, logs=logs)
        self.put_back()

    def put_back(self) -> None:
        # They follow the callback that decides when to log.
        self._trainer.callback_handler.callbacks[1:1] = self._waiting
        self._waiting = []
