"""Says in a job's first lines what will keep its GPUs from their speed."""

from torch import nn

from ...errors import logger
from ...node.settings import Settings
from ...wording import command_of, ranks_flag
from ..trainers.share_plan import SharePlan
from ..trainers.trainer import Trainer

# With so few samples in a pass, a GPU mostly waits for Python to launch its kernels.
_FEW_SAMPLES = 2


class GpuAdvice:
    """Only the first trainer to find something says it."""

    def __init__(self, model: nn.Module, settings: Settings, trainer: Trainer) -> None:
        self._model, self._settings, self._trainer = model, settings, trainer
        self._replicas: int | None = None

    def look(self, plan: SharePlan, batch_size: int) -> None:
        """Runs in each step of a trainer on a GPU. `batch_size` is that of a full step."""
        replicas = plan.share.positions.replicas or 1
        if replicas == self._replicas:
            return
        if self._replicas is None:
            self._name_recurrent_dropout()
        self._replicas = replicas
        share = -(-batch_size // replicas)
        # Trainers that take turns have a warning of their own.
        if replicas > 1 and plan.is_cut and share <= _FEW_SAMPLES and self._trainer.agree("few_samples", True)[1]:
            command = command_of(self._settings.file, self._settings.source, self._settings.script_args, "train", ranks_flag(replicas))
            logger.info(
                f"each of the {replicas} GPUs computes at most {share} of a step's {batch_size} samples, and so mostly waits; "
                f"to give each GPU whole batches, as torchrun does, with {replicas} times the global batch, add the flag: {command}"
            )

    def _name_recurrent_dropout(self) -> None:
        """cuDNN builds its dropout state anew after each seed. Without the seeds, dropout would not repeat after a resume."""
        layers = self._model.named_modules()
        name = next((name for name, layer in layers if isinstance(layer, nn.RNNBase) and layer.num_layers > 1 and layer.dropout > 0), None)
        if name is not None and self._trainer.agree("recurrent_dropout", True)[1]:
            logger.info(
                f"cuDNN prepares the dropout of '{name}' anew for each micro-batch, and waits for the GPU meanwhile; "
                "single recurrent layers with nn.Dropout between them avoid that"
            )
