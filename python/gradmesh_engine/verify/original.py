"""Runs an unported script under stock PyTorch, and compares each of its updates with the one that port.py has recorded.

Usage: python -m gradmesh_engine.verify.original FOLDER JOURNAL SCRIPT [ARGUMENT ...]. It writes original.json into the folder.
"""

import json
import math
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import torch

from ..files.writes import Writes
from ..node.program import seed_generators
from ..node.settings import Settings
from ..script.job import Job
from ..script.main import run_as_main
from ..step.loss_check import tolerance_of
from ..user_code import user_variables
from .gradients import follow_gradients
from .updates import UpdateWatcher
from .values import STRICT_TOLERANCE, Values, agree, describe, describe_error, first_difference

# A script that makes this many backward passes without an update changes its weights by hand, and would train to its end.
_MAX_BACKWARD_PASSES = 2000
_NO_OPTIMIZER = "any step, because the {} does not call an optimizer's step()"
_CAUSES = {
    "parameters": "the scripts give their optimizers other parameters, or step them in another order",
    "start": "the scripts start from other weights; give both the same seed, and build the model at the same point",
    "between": "the code between two steps changes it in another way, at another time, or with random numbers",
    "settings": "the optimizers or their schedules differ; job.step already counts a step after its inner loop, and step.number does not",
    "inputs": "the model gets other inputs; compare the order of the samples, their preparation, and the batch size times any accumulation",
    "gradient": "the losses, their scale or the clipping differ; a port does not divide its loss by the number of micro-batches",
    "modules": "the scripts update it at other times, or in another way",
    "rule": "the optimizers have other rules or another state",
    "length": "the scripts have other limits, or other numbers of steps in an epoch",
}


class OriginalComparison(UpdateWatcher):
    """Ends the process at the first difference, or after the port's last update."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._port = json.loads((folder / "port.json").read_text())
        self._record: dict[str, Any] = {"step": 0}
        self._labels: list[str] = []
        self._not_compared: str | None = None
        self._backward_passes = 0

    def run(self, script: str, arguments: list[str]) -> NoReturn:
        if self._port["updates"] == 0:
            self._give_up(_NO_OPTIMIZER.format("port"))
        self.install()
        # A trainer has this seed too, unless the script sets one.
        seed_generators(Settings().seed, cuda=True)
        try:
            run_as_main(os.getcwd(), script, arguments)
        except SystemExit as ending:
            if ending.code not in (None, 0):
                raise
        if self.updates == 0:
            self._give_up(_NO_OPTIMIZER.format("original"))
        if self.updates < self._port["updates"]:
            self._differ("the port", "goes on, but the original ends", "length")
        self._end(None)

    def run_backward(self, tensors: Any, run: Callable[[], None]) -> None:
        self._backward_passes += 1
        if self.updates == 0 and self._backward_passes > _MAX_BACKWARD_PASSES:
            self._give_up(_NO_OPTIMIZER.format("original"))
        super().run_backward(tensors, run)

    def before_update(self, parameters: list[torch.Tensor], state: dict[str, Any]) -> None:
        if any(type(value) is Job for value in user_variables().values()):
            sys.exit("it calls gradmesh.attach(); pass the script as it was before the port")
        if self.updates == self._port["updates"]:
            self._differ("the port", "ends, but the original goes on", "length")
        port = self._record = torch.load(self._folder / f"update-{self.updates}.pt", mmap=True, weights_only=True)
        self._labels = [self.name_of(parameter) for parameter in parameters]
        shapes = [list(parameter.shape) for parameter in parameters]
        if len(shapes) != len(port["shapes"]):
            self._differ("the number of trained tensors", describe(len(shapes), len(port["shapes"])), "parameters")
        self._compare_each("the shape of", shapes, port["shapes"], "parameters")
        self._compare_each("the parameter", state["weights"], port["weights"], "between" if self.updates else "start")
        has_half = self.noise.has_half or any(parameter.element_size() < 4 for parameter in parameters)
        tolerance = tolerance_of("gradient", any(parameter.is_cuda for parameter in parameters), has_half)
        self._compare_gradients(parameters, agree(state["inputs"], port["inputs"], tolerance / 100), tolerance)
        self._compare_shared("the optimizer's", state["settings"], port["settings"], STRICT_TOLERANCE, "settings")
        # Buffers follow the inputs, which random draws have changed.
        if self._not_compared is None:
            self._compare_shared("the tensor", state["modules"], port["modules"], tolerance / 10, "modules")

    def after_update(self, weights: list[Any]) -> None:
        self._compare_each("the updated parameter", weights, self._record["updated"], "rule")
        if self.updates + 1 == self._port["updates"] and self._port["is_cut_short"]:
            self._end(None)

    def _compare_gradients(self, parameters: list[torch.Tensor], has_same_inputs: bool, tolerance: float) -> None:
        norms = _norm([parameter.grad for parameter in parameters]), _norm(self._record["gradients"])
        error, worst = follow_gradients(parameters, self._record["gradients"])
        if error <= tolerance:
            return
        draws = self._random_draws(has_same_inputs)
        if draws is None:
            how = f"{describe_error(error)}, most of all that of {self._labels[worst]}, and its norm {describe(*norms)}"
            self._differ("the gradient", how, "gradient" if has_same_inputs else "inputs")
        self._not_compared = self._not_compared or f"the gradients and buffers from step {self._record['step']} on, because {draws}"

    def _random_draws(self, has_same_inputs: bool) -> str | None:
        """Returns the draws that can explain another gradient."""
        if self._record["has_drawn"]:
            return "the inner loop draws other random numbers than under stock PyTorch; make them constant in both scripts for this check"
        if self._port["has_random_samples"]:
            return "the loader draws other random numbers than under stock PyTorch; turn off its augmentation for this check"
        if self._port["has_random_order"] and not (has_same_inputs or self._record["is_first_epoch"]):
            return "other random draws change the original's order of samples; give the loader a generator of its own in both scripts"
        return None

    def _compare_each(self, subject: str, expected: list[Any], actual: list[Any], cause: str) -> None:
        for label, wanted, found in zip(self._labels, expected, actual, strict=True):
            if not agree(wanted, found, STRICT_TOLERANCE):
                self._differ(f"{subject} {label}", describe(wanted, found), cause)

    def _compare_shared(self, subject: str, expected: Values, actual: Values, tolerance: float, cause: str) -> None:
        """Compares the values whose names both scripts have."""
        difference = first_difference(actual | expected, expected | actual, tolerance)
        if difference is not None:
            self._differ(f"{subject} {difference[0]}", difference[1], cause)

    def _differ(self, subject: str, how: str, cause: str) -> NoReturn:
        self._end(
            {"step": self._record["step"], "place": "compared with the original", "object": subject, "how": how, "cause": _CAUSES[cause]}
        )

    def _give_up(self, reason: str) -> NoReturn:
        self._not_compared = reason
        self._end(None)

    def _end(self, difference: dict[str, Any] | None) -> NoReturn:
        """The script could catch an exception, and go on to save or publish its model."""
        device = "GPU" if torch.cuda.is_initialized() else "CPU"
        report = {"difference": difference, "steps": self._record["step"], "notCompared": self._not_compared, "device": device}
        (self._folder / "original.json").write_text(json.dumps(report))
        os._exit(0)


def _norm(gradients: list[torch.Tensor | None]) -> float:
    return math.hypot(*(float(gradient.to_dense().float().norm()) for gradient in gradients if gradient is not None))


if __name__ == "__main__":
    _folder, _journal, _script, *_arguments = sys.argv[1:]
    # This keeps the script from writing through the links of its private folder.
    Writes(_journal, [os.getcwd()], _arguments).install()
    OriginalComparison(Path(_folder)).run(_script, _arguments)
