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
from torch.optim.lr_scheduler import ReduceLROnPlateau

from ..compat.patching import replaced
from ..files.writes import Writes
from ..node.program import seed_generators
from ..node.settings import Settings
from ..script.job import Job
from ..script.main import run_as_main
from ..step.loss_check import tolerance_of
from ..user_code import user_variables
from .chance import BETWEEN_STEPS, Chance
from .course import has_jumped, other_scale, planned_epochs
from .draws import OriginalDraws
from .files import tensors_in_file, written_files
from .gradients import follow_gradients
from .printed import PRINTED_FACTOR, Line, compare_lines, describe_lines
from .records import Plan
from .updates import UpdateWatcher
from .values import STRICT_TOLERANCE, Values, agree, describe, describe_error, first_difference, weights_differ

# A script that makes this many backward passes without an update changes its weights by hand, and would train to its end.
_MAX_BACKWARD_PASSES = 2000
# After the first steps, a small difference between the gradients must last for this many updates.
_LASTING_UPDATES = 3
# A gradient below this share of the largest one so far may have the rounding errors of that share.
_SMALL_GRADIENT = 1e-2
# A later gradient may differ this many times as much as any earlier one, and at least as much as float32 allows on a CPU.
_ERROR_GROWTH, _MIN_TOLERANCE = 10, tolerance_of("gradient", is_on_gpu=False, has_half=False)
# Saved weights follow from the same gradients, but each script may have rounded them.
_SAVED_TOLERANCE = 1e-3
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
    "saved": "the scripts save at other times, choose their best model in other ways, or change it after the last step",
    "files": "the port does not write it, or numbers it otherwise, as job.epochs() counts from 0; if that is meant, change both scripts",
}


class OriginalComparison(UpdateWatcher):
    """Ends the process at the first difference, at the end of the script, or where the verification has ended the port."""

    def __init__(self, folder: Path) -> None:
        self._draws = OriginalDraws(lambda: self.noise.has_noise)
        super().__init__(self._draws)
        self._folder = folder
        self._port = json.loads((folder / "port.json").read_text())
        self._chance = Chance(self._port, self._draws)
        self._record: dict[str, Any] = {"step": 0}
        self._labels: list[str] = []
        self._not_compared: str | None = None
        self._backward_passes = 0
        self._course: list[dict[str, Any]] = torch.load(folder / "course.pt", weights_only=True)
        # The number of updates before the runs have parted by chance or by rounding, and the steps that were compared thoroughly.
        self._equal_updates: int | None = None
        self._compared_steps = 0
        # The number of updates before random numbers have changed the scores, and whether a scheduler follows those.
        self._scored_updates: int | None = None
        self._follows_scores = False
        # Whether all gradients have had the same bits, their largest norm, and their largest difference that counts as rounding.
        self._is_exact = True
        self._largest_norm = self._largest_error = 0.0
        # For each optimizer: the port's records of its latest updates, if their gradients have differed, and how.
        self._suspects: dict[int, list[tuple[dict[str, Any], tuple[str, str]]]] = {}
        self._tolerance = tolerance_of("gradient", is_on_gpu=False, has_half=False)
        self._first_weights: dict[int, Any] = {}
        self._first_tensors: dict[str, tuple[Any, Any]] = {}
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
        self._chance.expect(self._course[0])
        follow_score = ReduceLROnPlateau.step

        def noted(*args: Any, **kwargs: Any) -> None:
            self._follows_scores = True
            follow_score(*args, **kwargs)

        # A trainer has this seed too, unless the script sets one.
        seed_generators(Settings().seed, cuda=True)
        try:
            with replaced(ReduceLROnPlateau, step=noted):
                run_as_main(os.getcwd(), script, arguments)
        except SystemExit as ending:
            if ending.code not in (None, 0):
                raise
        if self.updates == 0:
            self._give_up(_NO_OPTIMIZER.format("original"))
        self.draws.note_other_draws()
        self._note_other_draws()
        if self.updates < self._port["updates"]:
            self._differ_in_length("goes on, but the original ends")
        self._compare_lines()
        files = written_files([os.getcwd()], self._started_ns)
        self._compare_names(list(files))
        self._compare_checkpoints(files)
        self._end(None)

    @property
    def _has_same_scores(self) -> bool:
        return self._equal_updates is None and self._scored_updates is None

    def _differ_in_length(self, how: str) -> NoReturn:
        if self._has_same_scores or not self._port["has_stopped"] or self._port["is_cut_short"]:
            self._differ("the port", how, "length")
        self._compare_epochs()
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
        equal, tolerance = math.inf if self._equal_updates is None else self._equal_updates, PRINTED_FACTOR * self._tolerance
        pair, self._whole["lines"] = compare_lines(expected, actual, tolerance, equal)
        if pair is not None and self._scored_updates is not None and self._scored_updates < equal:
            self._whole["parted"] = f"the printed scores from step {self._course[self._scored_updates]['step']} on, because {BETWEEN_STEPS}"
            pair, self._whole["lines"] = compare_lines(expected, actual, tolerance, self._scored_updates)
        if pair is not None:
            self._record = self._course[pair[1].step - 1]
            self._differ("a printed line", describe_lines(*pair), "printed")

    def _compare_names(self, expected: list[str]) -> None:
        actual = self._port["files"]
        missing = [name for name in expected if not any(own == name or own.endswith(f"/{name}") for own in actual)]
        if not self._has_same_scores:
            # A name may have a score, or the number of the best epoch. Only a series that has all its files shows more than its form.
            forms = [Counter(re.sub(r"[\d.]+", "#", name) for name in names) for names in (expected, actual)]
            is_regular = {form: count == forms[1][form] == self._port["epochs"] for form, count in forms[0].items()}
            by_form = ((name, re.sub(r"[\d.]+", "#", name)) for name in missing)
            missing = [name for name, form in by_form if forms[1][form] == 0 or (is_regular[form] and not re.search(r"\d\.\d", name))]
        self._whole["files"] = len(expected)
        if missing:
            self._differ(f"the file {missing[0]}", "is written only by the original", "files")

    def _compare_checkpoints(self, files: dict[str, list[Path]]) -> None:
        """Compares the weights that both scripts save under the same names, if they have had the same gradients to the end."""
        if not (self._is_exact or self._port["followed"] == self.updates):
            self._whole["parted"] = self._whole["parted"] or "the saved weights, because the gradients are too large to store them all"
            return
        for name, actual in torch.load(self._folder / "checkpoints.pt", weights_only=True).items():
            if len(files.get(name, ())) == 1:
                expected = {key: value for key, value in tensors_in_file(files[name][0]).items() if self.is_name_of_weight(key)}
                if self._has_same_scores:
                    self._compare_shared(f"in the file {name},", expected, actual, _SAVED_TOLERANCE, "saved")
                elif first_difference(actual | expected, expected | actual, _SAVED_TOLERANCE) is not None:
                    self._whole["parted"] = self._whole["parted"] or f"the weights in {name}, because other random scores may choose them"

    def run_backward(self, tensors: Any, run: Callable[[], None]) -> None:
        self._backward_passes += 1
        if self.updates == 0 and self._backward_passes > _MAX_BACKWARD_PASSES:
            self._give_up(_NO_OPTIMIZER.format("original"))
        super().run_backward(tensors, run)

    def before_update(self, parameters: list[torch.Tensor], state: dict[str, Any]) -> None:
        if any(type(value) is Job for value in user_variables().values()):
            sys.exit("it calls gradmesh.attach(); pass the script as it was before the port")
        self._note_other_draws()
        if self.updates == self._port["updates"]:
            self._differ_in_length("ends, but the original goes on")
        if self.updates == 0:
            (marker := self._folder / "started").touch()
            self._started_ns = marker.stat().st_mtime_ns
        port = self._record = self._course[self.updates]
        if port.get("begins_stage"):
            self._epochs = planned_epochs()
        self._whole["steps"] = port["step"]
        if self.is_thorough:
            self._compare_update(parameters, state)
        else:
            self._compare_later(parameters, state)
        self._is_exact &= state["norm"] == port["norm"]
        self._largest_norm = max(self._largest_norm, state["norm"] if math.isfinite(state["norm"]) else 0)

    def _compare_later(self, parameters: list[torch.Tensor], state: dict[str, Any]) -> None:
        # Once the runs have parted, settings that follow a score may differ.
        if self._has_same_scores or not (self._follows_scores or self._port["has_stopped"]):
            self._compare_shared("the optimizer's", state["settings"], self._record["settings"], STRICT_TOLERANCE, "settings")
        if self.updates < self._port["followed"]:
            self._follow_later(parameters, state)
        elif self._equal_updates is None:
            self._compare_norms(state)

    def _follow_later(self, parameters: list[torch.Tensor], state: dict[str, Any]) -> None:
        """In a long run, rounding moves some activation across the kink of a ReLU. So a small difference counts only if it lasts."""
        port = self._load_update(parameters)
        # Near a minimum, a gradient is a sum of much larger terms, whose rounding errors it has.
        factor = max(1, _SMALL_GRADIENT * self._largest_norm / max(state["norm"], 1e-30))
        tolerance = factor * self._tolerance_for(parameters)
        usual = factor * max(_MIN_TOLERANCE, _ERROR_GROWTH * self._largest_error)
        found = self._gradient_difference(parameters, state, tolerance, usual)
        if found is None:
            self._suspects.pop(id(parameters[0]), None)
            return
        suspects = self._suspects.setdefault(id(parameters[0]), [])
        suspects.append((self._course[self.updates], found))
        must_be_exact = self._is_exact and state["input_shapes"] == port["input_shapes"]
        if len(suspects) == _LASTING_UPDATES or must_be_exact or has_jumped(state["norm"], port["norm"], tolerance):
            self._record, (how, cause) = suspects[0]
            self._differ("the gradient", how, "later" if cause == "gradient" else cause)
        self._whole["parted"] = self._whole["parted"] or f"small differences that last for one or two steps, as at step {port['step']}"

    def _compare_norms(self, state: dict[str, Any]) -> None:
        """Each run has its own gradients by now. They are compared for as long as they agree."""
        port, norms = self._record, (state["norm"], self._record["norm"])
        has_same_inputs = agree(state["inputs"], port["inputs"], self._tolerance / 100)
        if has_same_inputs and agree(*norms, self._tolerance / 10):
            return
        draws = self._chance.explanation(state, port, has_same_inputs)
        if draws is None and (has_jumped(*norms, self._tolerance) or (self._is_exact and not agree(*norms, self._tolerance))):
            self._differ("the norm of the gradient", describe(*norms), "later")
        cause = draws or "the two trainings have moved slightly apart, as they do when rounding errors grow"
        self._part(f"the gradients and the printed scores from step {port['step']} on, because {cause}")

    def _part(self, reason: str) -> None:
        if self._equal_updates is None:
            self._equal_updates, self._whole["parted"] = self.updates, reason

    def _note_other_draws(self) -> None:
        """They come after the latest update, and so may have changed what the script has printed since."""
        if self._chance.has_other_draws and self._scored_updates is None:
            self._scored_updates = self.updates - 1

    def _load_update(self, parameters: list[torch.Tensor]) -> dict[str, Any]:
        port: dict[str, Any] = torch.load(self._folder / f"update-{self.updates}.pt", mmap=True, weights_only=True)
        self._record = port
        self._labels = [self.name_of(parameter) for parameter in parameters]
        shapes = [list(parameter.shape) for parameter in parameters]
        if len(shapes) != len(port["shapes"]):
            self._differ("the number of trained tensors", describe(len(shapes), len(port["shapes"])), "parameters")
        self._compare_each("the shape of", shapes, shapes, port["shapes"], "parameters")
        return port

    def _tolerance_for(self, parameters: list[torch.Tensor]) -> float:
        has_half = self.noise.has_half or any(parameter.element_size() < 4 for parameter in parameters)
        self._tolerance = tolerance_of("gradient", any(parameter.is_cuda for parameter in parameters), has_half)
        return self._tolerance

    def _compare_update(self, parameters: list[torch.Tensor], state: dict[str, Any]) -> None:
        port = self._load_update(parameters)
        self._compared_steps = port["step"]
        first = [self._first_weights.setdefault(id(own), value) for own, value in zip(parameters, state["weights"], strict=True)]
        self._compare_each("the parameter", first, state["weights"], port["weights"], "between" if self.updates else "start")
        tolerance = self._tolerance_for(parameters)
        if (found := self._gradient_difference(parameters, state, tolerance)) is not None:
            self._differ("the gradient", *found)
        self._compare_shared("the optimizer's", state["settings"], port["settings"], STRICT_TOLERANCE, "settings")
        # Buffers follow the inputs, which random draws have changed.
        if self._not_compared is None:
            self._compare_shared("the tensor", self._changed(state["modules"], port["modules"]), port["modules"], tolerance / 10, "modules")

    def _changed(self, own: Values, port: Values) -> Values:
        """Leaves out the tensors that neither script has changed. One that is never used may come from `torch.empty`."""
        pairs = {name: (value, port[name]) for name, value in own.items() if name in port}
        first = {name: self._first_tensors.setdefault(name, pair) for name, pair in pairs.items()}
        return {
            name: pair[0] for name, pair in pairs.items() if not all(agree(*values, 0) for values in zip(first[name], pair, strict=True))
        }

    def after_update(self, weights: list[Any]) -> None:
        if self.is_thorough:
            self._compare_each("the updated parameter", self._record["weights"], weights, self._record["updated"], "rule")
        self.is_thorough = self.updates + 1 < self._port["stored"]
        if self.updates + 1 == self._port["stored"] and (factor := other_scale(self._noisy_norms)) is not None:
            self._differ("the gradient", f"is {factor:.2g} times as large on average, beyond what other random numbers explain", "gradient")
        if self.updates + 1 == self._port["updates"] and self._port["is_cut_short"]:
            self._compare_epochs()
            self._leave("the port trains for too long; to compare them, pass arguments that make the training short")

    def expect_next(self) -> None:
        if self.updates < len(self._course):
            self._chance.expect(self._course[self.updates])

    def _compare_epochs(self) -> None:
        """Compares the limits of trainings that do not run to their ends. A limit of steps may stand for a `break` in the original."""
        epochs, max_steps = self._port["epochs"], self._port["max_steps"]
        has_range_arguments = epochs == 1 and max_steps is not None and max_steps - 1 in self._epochs
        if self._epochs and epochs not in self._epochs and (max_steps is None or has_range_arguments):
            self._differ("the number of epochs", describe(self._epochs[-1], epochs), "length")

    def _gradient_difference(
        self, parameters: list[torch.Tensor], state: dict[str, Any], tolerance: float, usual: float = math.inf
    ) -> tuple[str, str] | None:
        """Continues with the port's gradients. Returns how they differ and the key of the cause, unless rounding or chance explains it.

        Args:
            usual: A stricter tolerance for all gradients together.
        """
        port = self._record
        error, worst = follow_gradients(parameters, port["gradients"], tolerance)
        if error <= min(tolerance, usual):
            self._is_exact &= error == 0
            self._largest_error = max(self._largest_error, error)
            return None
        norms, has_same_inputs = (state["norm"], port["norm"]), agree(state["inputs"], port["inputs"], self._tolerance / 100)
        draws = self._chance.explanation(state, port, has_same_inputs)
        if draws is None:
            how = f"{describe_error(error)}, most of all that of {self._labels[worst]}, and its norm {describe(*norms)}"
            return how, "gradient" if has_same_inputs else "inputs"
        self._is_exact = False
        self._noisy_norms.append(norms)
        self._equal_updates = self.updates if self._equal_updates is None else self._equal_updates
        self._not_compared = self._not_compared or f"the gradients and buffers from step {port['step']} on, because {draws}"
        if self._chance.better_micro_batch_size is not None and Plan.read(self._folder).micro_batch_size is None:
            self._end(None)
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
        report |= {"whole": self._whole, "microBatchSize": self._chance.better_micro_batch_size}
        (self._folder / "original.json").write_text(json.dumps(report))
        os._exit(0)


if __name__ == "__main__":
    _folder, _journal, _script, *_arguments = sys.argv[1:]
    # This keeps the script from writing through the links of its private folder, and from changing anything outside it.
    _writes = Writes(_journal, [os.getcwd()], _arguments)
    _writes.install()
    _writes.make_overlay().open()
    OriginalComparison(Path(_folder)).run(_script, _arguments)
