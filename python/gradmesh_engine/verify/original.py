"""Runs an unported script under stock PyTorch, and compares each of its updates with the one that port.py has recorded.

Usage: python -m gradmesh_engine.verify.original FOLDER JOURNAL SCRIPT [ARGUMENT ...]. It writes original.json into the folder.
"""

import json
import math
import os
import re
import sys
from collections import Counter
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
from .course import later_difference, other_scale, planned_epochs
from .files import written_names
from .gradients import follow_gradients, gradient_norm
from .printed import PRINTED_FACTOR, Line, compare_lines, describe_lines
from .updates import UpdateWatcher
from .values import STRICT_TOLERANCE, Values, agree, describe, describe_error, first_difference, weights_differ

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
    "length": "the scripts have other limits, or other numbers of steps in an epoch; job.epochs() takes a number of epochs, unlike range()",
    "later": "the losses or the samples differ from this step on; job.epochs() counts from 0, whatever the original's range() does",
    "printed": "job.epochs() counts from 0, and a port neither divides its loss by the accumulation nor multiplies by it again",
    "files": "the port does not write it, or numbers it otherwise, as job.epochs() counts from 0; if that is meant, change both scripts",
}


class OriginalComparison(UpdateWatcher):
    """Ends the process at the first difference, at the end of the script, or where the verification has ended the port."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._port = json.loads((folder / "port.json").read_text())
        self._record: dict[str, Any] = {"step": 0}
        self._labels: list[str] = []
        self._not_compared: str | None = None
        self._backward_passes = 0
        self._course: list[dict[str, Any]] = torch.load(folder / "course.pt", weights_only=True)
        # The number of updates before the runs have parted by chance or by rounding, and the steps that were compared thoroughly.
        self._equal_updates: int | None = None
        self._compared_steps = 0
        self._tolerance = tolerance_of("gradient", is_on_gpu=False, has_half=False)
        self._first_weights: dict[int, Any] = {}
        self._epochs: list[int] = []
        self._started_ns = 0
        # The norms of both scripts' gradients in the steps in which random numbers have made them differ.
        self._noisy_norms: list[tuple[float, float]] = []
        # What was compared of the whole training, why it has not reached its end, and what is left out since the runs have parted.
        self._whole: dict[str, Any] = {"steps": 0, "lines": 0, "files": 0, "unfinished": None, "parted": None}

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
            self._differ_in_length("goes on, but the original ends")
        self._compare_lines()
        self._compare_files()
        self._end(None)

    def _differ_in_length(self, how: str) -> NoReturn:
        if self._equal_updates is None or not self._port["has_stopped"] or self._port["is_cut_short"]:
            self._differ("the port", how, "length")
        self._leave("the port stops early, at a step that random numbers or rounding have changed")

    def _leave(self, reason: str) -> NoReturn:
        """Ends before the original does."""
        self._whole["unfinished"] = reason
        self._compare_lines(before=min(self.updates, self._port["updates"]))
        self._end(None)

    def _compare_lines(self, before: float = math.inf) -> None:
        """The port is watched only from `attach` on, so the lines before the first update do not count."""
        runs = ([Line(*line) for line in lines if 0 < line[0] < before] for lines in (self.printed, self._port["printed"]))
        expected, actual = runs
        equal = math.inf if self._equal_updates is None else self._equal_updates
        pair, self._whole["lines"] = compare_lines(expected, actual, PRINTED_FACTOR * self._tolerance, equal)
        if pair is not None:
            self._record = self._course[pair[1].step - 1]
            self._differ("a printed line", describe_lines(*pair), "printed")

    def _compare_files(self) -> None:
        expected, actual = written_names([os.getcwd()], self._started_ns), self._port["files"]
        missing = [name for name in expected if not any(own == name or own.endswith(f"/{name}") for own in actual)]
        if self._equal_updates is not None:
            # A name may have a score, or the number of the best epoch. Only a series that has all its files shows more than its form.
            forms = [Counter(re.sub(r"[\d.]+", "#", name) for name in names) for names in (expected, actual)]
            is_regular = {form: count == forms[1][form] == self._port["epochs"] for form, count in forms[0].items()}
            by_form = ((name, re.sub(r"[\d.]+", "#", name)) for name in missing)
            missing = [name for name, form in by_form if forms[1][form] == 0 or (is_regular[form] and not re.search(r"\d\.\d", name))]
        self._whole["files"] = len(expected)
        if missing:
            self._differ(f"the file {missing[0]}", "is written only by the original", "files")

    def run_backward(self, tensors: Any, run: Callable[[], None]) -> None:
        self._backward_passes += 1
        if self.updates == 0 and self._backward_passes > _MAX_BACKWARD_PASSES:
            self._give_up(_NO_OPTIMIZER.format("original"))
        super().run_backward(tensors, run)

    def before_update(self, parameters: list[torch.Tensor], state: dict[str, Any]) -> None:
        if any(type(value) is Job for value in user_variables().values()):
            sys.exit("it calls gradmesh.attach(); pass the script as it was before the port")
        if self.updates == self._port["updates"]:
            self._differ_in_length("ends, but the original goes on")
        if self.updates == 0:
            (marker := self._folder / "started").touch()
            self._started_ns, self._epochs = marker.stat().st_mtime_ns, planned_epochs()
        self._whole["steps"] = self._course[self.updates]["step"]
        if self.is_thorough:
            self._compare_update(parameters, state)
        else:
            self._compare_later(state)

    def _compare_later(self, state: dict[str, Any]) -> None:
        """Each run has its own gradients by now. They are compared for as long as they agree."""
        port = self._record = self._course[self.updates]
        has_same_inputs = agree(state["inputs"], port["inputs"], self._tolerance / 100)
        if self._equal_updates is not None:
            return
        has_parted = not (has_same_inputs and agree(state["norm"], port["norm"], self._tolerance / 10))
        draws = self._random_draws(has_same_inputs) if has_parted else None
        if draws is None and (difference := later_difference(state, port, self._tolerance)):
            self._differ(*difference)
        if has_parted:
            self._equal_updates = self.updates
            cause = draws or "the two trainings have moved slightly apart, as they do when rounding errors grow"
            self._whole["parted"] = f"the gradients and the printed scores from step {port['step']} on, because {cause}"

    def _compare_update(self, parameters: list[torch.Tensor], state: dict[str, Any]) -> None:
        port = self._record = torch.load(self._folder / f"update-{self.updates}.pt", mmap=True, weights_only=True)
        self._compared_steps = port["step"]
        self._labels = [self.name_of(parameter) for parameter in parameters]
        shapes = [list(parameter.shape) for parameter in parameters]
        if len(shapes) != len(port["shapes"]):
            self._differ("the number of trained tensors", describe(len(shapes), len(port["shapes"])), "parameters")
        self._compare_each("the shape of", shapes, shapes, port["shapes"], "parameters")
        first = [self._first_weights.setdefault(id(own), value) for own, value in zip(parameters, state["weights"], strict=True)]
        self._compare_each("the parameter", first, state["weights"], port["weights"], "between" if self.updates else "start")
        has_half = self.noise.has_half or any(parameter.element_size() < 4 for parameter in parameters)
        tolerance = self._tolerance = tolerance_of("gradient", any(parameter.is_cuda for parameter in parameters), has_half)
        self._compare_gradients(parameters, agree(state["inputs"], port["inputs"], tolerance / 100), tolerance)
        self._compare_shared("the optimizer's", state["settings"], port["settings"], STRICT_TOLERANCE, "settings")
        # Buffers follow the inputs, which random draws have changed.
        if self._not_compared is None:
            self._compare_shared("the tensor", state["modules"], port["modules"], tolerance / 10, "modules")

    def after_update(self, weights: list[Any]) -> None:
        if self.is_thorough:
            self._compare_each("the updated parameter", self._record["weights"], weights, self._record["updated"], "rule")
        self.is_thorough = self.updates + 1 < self._port["stored"]
        if self.updates + 1 == self._port["stored"] and (factor := other_scale(self._noisy_norms)) is not None:
            self._differ("the gradient", f"is {factor:.2g} times as large on average, beyond what other random numbers explain", "gradient")
        if self.updates + 1 < self._port["updates"]:
            return
        if self._port["has_later_stages"] or self._port["is_cut_short"]:
            self._compare_epochs()
        if self._port["has_later_stages"]:
            self._leave("the script trains several times")
        if self._port["is_cut_short"]:
            self._leave("the port trains for too long; to compare them, pass arguments that make the training short")

    def _compare_epochs(self) -> None:
        """Compares the limits of trainings that do not run to their ends. A limit of steps may stand for a `break` in the original."""
        epochs, max_steps = self._port["epochs"], self._port["max_steps"]
        has_range_arguments = epochs == 1 and max_steps is not None and max_steps - 1 in self._epochs
        if self._epochs and epochs not in self._epochs and (max_steps is None or has_range_arguments):
            self._differ("the number of epochs", describe(self._epochs[-1], epochs), "length")

    def _compare_gradients(self, parameters: list[torch.Tensor], has_same_inputs: bool, tolerance: float) -> None:
        norms = gradient_norm([parameter.grad for parameter in parameters]), gradient_norm(self._record["gradients"])
        error, worst = follow_gradients(parameters, self._record["gradients"], tolerance)
        if error <= tolerance:
            return
        draws = self._random_draws(has_same_inputs)
        if draws is None:
            how = f"{describe_error(error)}, most of all that of {self._labels[worst]}, and its norm {describe(*norms)}"
            self._differ("the gradient", how, "gradient" if has_same_inputs else "inputs")
        self._noisy_norms.append(norms)
        self._equal_updates = self.updates if self._equal_updates is None else self._equal_updates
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

    def _compare_each(self, subject: str, start: list[Any], expected: list[Any], actual: list[Any], cause: str) -> None:
        for label, *values in zip(self._labels, start, expected, actual, strict=True):
            if (how := weights_differ(*values)) is not None:
                self._differ(f"{subject} {label}", how, cause)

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
        report = {"difference": difference, "steps": self._compared_steps, "notCompared": self._not_compared, "device": device}
        report["whole"] = self._whole
        (self._folder / "original.json").write_text(json.dumps(report))
        os._exit(0)


if __name__ == "__main__":
    _folder, _journal, _script, *_arguments = sys.argv[1:]
    # This keeps the script from writing through the links of its private folder.
    Writes(_journal, [os.getcwd()], _arguments).install()
    OriginalComparison(Path(_folder)).run(_script, _arguments)
