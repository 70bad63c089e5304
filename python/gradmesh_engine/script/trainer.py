"""Makes a script's loops answer the requests of a trainer. docs/internals/attach.md says where the script waits for which request."""

import contextlib
import copy
import dataclasses
import gc
import json
import os
import tempfile
import time
from collections.abc import Iterator
from typing import Any, NoReturn

import torch

from ..blocks import recompute_activations
from ..channel import Message, shared_tensor
from ..errors import IneligibleNodeError, UsageError, examples
from ..runner import encode_number
from ..state_dict import check_storable, save_weights
from ..tensors import describe_layout, write_values
from . import collectives, packing
from .attached import Attached
from .job import Job, Position, Step
from .replica import Replica
from .requests import Requests
from .samples import Key, Samples, labelled_tokens
from .stream import StreamSamples


class TrainerJob(Job):
    def __init__(self, attached: Attached, requests: Requests) -> None:
        settings = requests.settings
        super().__init__(attached, settings["seed"])
        self.is_main = False
        self._requests = requests
        self._is_check = settings["mode"] == "check"
        # What the script gave at submission: the description of its data, and the sizes of its packed state.
        self._submitted: Message = {} if self._is_check else json.loads(settings["findings"])
        self._output = os.path.join(os.path.dirname(os.path.dirname(settings["source"])), f".output-{os.getpid()}")
        check_storable(attached.model)
        self._replica = self._open_replica()
        self._frozen_sums = attached.frozen_sums()
        self._initial = tempfile.TemporaryFile(dir=os.path.dirname(settings["source"]))  # noqa: SIM115
        self._has_begun = self._has_packed = self._has_warned = False
        self._pretrained_files: list[str] = []
        self._summary: list[str] = []
        self._is_asynchronous: bool = settings["volatile"]
        # Whether the state that the script started from already includes the effects of the code before the epoch's first step.
        self._loads_again = False

    def _open_replica(self) -> Replica:
        return Replica(self._attached, self._requests.settings, self._requests.channel)

    def recompute_activations(self) -> None:
        self._summary.append(recompute_activations(self._attached.model))

    def explain(self, error: BaseException) -> BaseException:
        """Returns the error to report when the script has raised this one."""
        return error

    def finish(self) -> None:
        """Writes the results once the script has ended."""
        if not self._is_stopped:
            raise UsageError(f"the script ended after {self.step} steps, before its last epoch; do not leave the loop over job.epochs()")
        self._report_logged()
        self._requests.reply({"files": self._pretrained_files + self._move_output(os.path.dirname(self._requests.pending["path"]))})

    def _begin(self) -> None:
        if self._is_check:
            return
        submitted = self._submitted["data"]["script"]
        if (self._epochs, self._max_steps) != (submitted["epochs"], submitted["maxSteps"]):
            raise IneligibleNodeError("the script has other limits in job.epochs() on this node than on the node that submitted the job")
        self._requests.opened(lambda: self._describe([]))
        self._wait()
        self._has_begun = True
        self._attached.watch_strays()
        # The garbage collector would otherwise keep visiting the million objects of the imported libraries.
        gc.freeze()

    def _known_count(self) -> int | None:
        return None if self._is_check else int(self._submitted["data"]["count"])

    def _use(self, samples: Samples) -> None:
        if self._is_check:
            self._inspect(samples)
        if self._samples is None and samples.digest() != self._submitted["data"]["digest"]:
            raise IneligibleNodeError(
                "the script's loader gives other samples on this node than on the node that submitted the job; "
                "install the same packages and files on both"
            )
        super()._use(samples)

    def _wait_for_epoch(self) -> bool:
        self._warn_of_early_output()
        limit: int | None = self._requests.settings.get("steps")
        return limit is None or self.step < limit

    def _warn_of_early_output(self) -> None:
        if not self._has_warned and self._has_begun and os.path.isdir(self._output) and (names := os.listdir(self._output)):
            self._has_warned = True
            self._requests.channel.notify(
                "warn",
                f"the script has written {examples(sorted(names), 2)} to job.output_dir before its last epoch, but only this trainer has "
                "such files, so a failure or a join can lose them; keep a best model in an attached copy, and save it after the loop",
            )

    def _wait_for_step(self) -> bool:
        if self._loads_again:
            self._loads_again = False
            self._load(["parameters", "optimizer"])
        if self.step % self._requests.settings["logEvery"] == 0:
            self._report_logged()
        self._finish_step()
        return self._wait() != "export"

    def _report_logged(self) -> None:
        for step, values in self._logged.take():
            self._requests.channel.notify("logValues", {"step": step, "values": {name: encode_number(x) for name, x in values.items()}})

    def _group(self) -> tuple[collectives.Allreduce, int | None] | None:
        request = self._requests.pending
        if self._computing is not None:
            return (self._requests.channel.allreduce, None) if request["allreduce"] else None
        return (self._requests.channel.allreduce, request["ranks"]) if self._is_updating and request.get("ranks") else None

    def _requested_parts(self, request: Message, samples: Samples) -> tuple[list[Key], list[Key]]:
        """Returns the micro-batches of a request, and those that will probably follow."""
        batches = (request["batch"], *request["batch"]["upcoming"])
        first, *later = [samples.locate(batch["epoch"], batch["ids"][0], batch["ids"][-1] + 1) for batch in batches]
        return self._parts([first]), self._parts(later)

    def _exchange(self, step: Step, samples: Samples) -> Iterator[Any]:
        requests, replica = self._requests, self._replica
        replica.share_parameters()
        self._batch = samples.batch_at(self._position.epoch, self._position.samples)
        while (kind := self._wait()) == "step":
            request, started = requests.pending, time.perf_counter()
            batch = request["batch"]
            parts, later = self._requested_parts(request, samples)
            self._is_whole = len(parts) == request["pieces"] == 1
            offset = batch["ids"][0] - self._position.samples
            assert batch["epoch"] == self._position.epoch and 0 <= offset < samples.batch_size, "the script is at the trainer's step"
            if request["index"] == 0:
                self._own_count = 0
                replica.begin_step()
            loss_sum = weight = 0.0
            for at, key in enumerate(parts):
                replica.begin_micro_batch()
                is_last = at == len(parts) - 1 and request["index"] == request["pieces"] - 1
                with replica.last_micro_batch(lambda: float(step.weight)) if is_last else contextlib.nullcontext():
                    yield from self._micro_batch(step, samples, key, parts[at + 1 :] + later)
                loss_sum += replica.end_micro_batch(step.loss, step.weight)
                weight += step.weight
            replica.count += len(batch["ids"])
            if request["index"] == request["pieces"] - 1:
                replica.complete_gradients()
            outcome = {"lossSum": encode_number(loss_sum), "denominator": weight, "correct": None, "rate": self._attached.rate()}
            requests.reply({**outcome, "computeMs": 1000 * (time.perf_counter() - started), **self._step_report()})
        if kind == "export":
            # The job ends at a step that this script has already entered, and it must not run the code after that step.
            self._restart()
        assert requests.pending["progress"]["step"] == self.step, "the script is at the trainer's step"
        if self.step == 0:
            # The optimizer is about to allocate its state.
            packing.release_if_empty(replica.state)
        step.loss = replica.install_sum(requests.pending["denominator"])

    def _step_report(self) -> Message:
        """Returns further fields for the reply to a request `step`."""
        return {}

    def _end(self) -> None:
        if not self._is_stopped:
            self._warn_of_early_output()
            self._report_logged()
            self._finish_step()
            self._wait_for_export()
        super()._end()
        # The code at the end of an epoch may have changed the model if the job has a limit of steps.
        request = self._requests.pending
        self._replica.load(shared_tensor(request["parameters"]))
        self._save_result(request)
        self._is_stopped = self.is_main = True

    def _save_result(self, request: Message) -> None:
        save_weights(self._attached.model, request["path"], request["metadata"])
        self._pretrained_files = self._attached.pretrained().save(os.path.dirname(request["path"]), request["metadata"])

    def _wait_for_export(self) -> None:
        kind = self._wait()
        assert kind == "export", "the job has no more steps than the script"

    @property
    def _is_updating(self) -> bool:
        request = self._requests.pending
        return request.get("type") == "update" and bool(request["progress"]["step"] < self.step)

    def _finish_step(self) -> None:
        """An update is complete when the script asks for the next step, so that its state includes the code between the steps."""
        if not self._is_updating:
            return
        if not (self._has_packed or self._attached.is_on_gpu):
            # The optimizer's state moves into the arena now, when it would take twice the memory for the shortest time.
            self._pack()
        self._requests.reply({"rate": self._attached.rate()})

    def _wait(self) -> str:
        """Answers requests until one needs the script to continue, and returns its type. That request stays pending."""
        requests = self._requests
        while True:
            request = requests.next()
            kind: str = request["type"]
            if kind == "start":
                self._replica.bind(request)
            self._load(request.pop("stale", []))
            if kind == "export" and not self._is_stopped:
                self._replica.unshare_parameters()
                self._replica.load(shared_tensor(request["parameters"]))
                self._is_stopped = True
            if kind in ("step", "update", "export"):
                self.is_main = request.get("isMain", kind == "export")
                return kind
            requests.reply(self._answer(request))

    def _answer(self, request: Message) -> Message:
        if request["type"] == "download":
            self._download(request["arena"])
        return self._replica.answer_group(request) if request["type"] == "group" else {}

    def _download(self, arena: str) -> None:
        if arena == "parameters":
            return self._replica.store(self._replica.parameters)
        self._attached.check_frozen(self._frozen_sums)
        if warning := self._attached.stray_warning():
            self._requests.channel.notify("warn", warning)
        self._pack()

    def _pack(self) -> None:
        self._has_packed = True
        # In an asynchronous job, the trainer reads the arena while the script continues.
        shared = [] if self._is_asynchronous else self._attached.optimizer_tensors()
        packing.pack(self._state(), self._replica.state, self._submitted["sizes"]["text"], shared)

    def _state(self) -> Message:
        objects = [value.state_dict() for value in self._attached.others]
        flags = {"isInEpoch": self._epoch is not None, "isAsynchronous": self._is_asynchronous}
        return {"position": dataclasses.asdict(self._position), **flags, "objects": objects, "optimized": self._attached.optimized_names()}

    def _load(self, arenas: list[str]) -> None:
        """Takes over the arenas that have changed on the host. A script that is running cannot move to another step, so it restarts."""
        if "optimizer" in arenas:
            state = self._unpack()
            if state is not None and state["isAsynchronous"] != self._is_asynchronous:
                raise UsageError("a script cannot change between a synchronous and an asynchronous strategy when it resumes")
            position = Position() if state is None else Position(**state["position"])
            if self._has_begun and position != self._position:
                self._restart()
            if state is None and self._has_begun:
                return
            self._position = position
            if state is not None:
                self._loads_again = not self._has_begun and state["isInEpoch"]
                for value, own in zip(self._attached.others, state["objects"], strict=True):
                    # An optimizer takes over the tensors that it is given, so on a CPU its state stays in the arena.
                    is_shared = isinstance(value, torch.optim.Optimizer) and not (self._is_asynchronous or self._loads_again)
                    value.load_state_dict(own if is_shared else copy.deepcopy(own))
        if "parameters" in arenas:
            self._replica.load(self._replica.parameters)

    def _unpack(self) -> Any:
        return packing.unpack(self._replica.state)

    def _restart(self, reason: str = "the job continues from another step than this trainer's") -> NoReturn:
        print(f"restarting the script, because {reason}")
        if self._samples is not None:
            self._samples.stop()
        self._requests.restart_script()

    def _inspect(self, samples: Samples) -> NoReturn:
        """Describes the script to the node that submits the job, which then ends this process."""
        attached = self._attached
        attached.check_unattached()
        script = {"epochs": self._epochs, "batchSize": samples.batch_size, "maxSteps": self._max_steps}
        script["isStream"] = isinstance(samples, StreamSamples)
        data = {"count": samples.count, "testCount": 0, "digest": samples.digest(), "hasSampler": True, "script": script}
        unit = "samples" if labelled_tokens(samples.first_batch(), attached.is_causal) is None else "labelled tokens"
        summary = [
            f"attached: {', '.join(type(value).__name__ for value in [attached.model, *attached.others])}",
            f"loop: {self._epochs} epochs in batches of {samples.batch_size}; losses are weighted by {unit} unless step.weight is set",
            *samples.summary,
            *self._summary,
        ]
        # An optimizer allocates its state in its first step.
        self._set_trial_gradients()
        for optimizer in attached.optimizers:
            if isinstance(optimizer, torch.optim.LBFGS | torch.optim.SparseAdam):
                raise UsageError(f"{type(optimizer).__name__} cannot take a step with the mean of dense gradients; use another optimizer")
            optimizer.step()
        self._submitted = {"data": data | {"inputs": [], "labels": None, "classes": 1}, "sizes": packing.sizes_for(self._state())}
        pretrained = attached.pretrained()
        summary += pretrained.summary("to add a tokenizer, pass it to attach(), or to the Trainer as processing_class")
        description = self._describe(summary)
        self._requests.opened(lambda: description | {"notes": description["notes"] + pretrained.warnings()})
        self._requests.next()
        raise AssertionError("a script that is only inspected gets no further request")

    def _set_trial_gradients(self) -> None:
        for slot in self._attached.slots:
            slot.tensor.grad = torch.ones_like(slot.tensor)

    def _describe(self, summary: list[str]) -> Message:
        """Returns a `ModuleDescription` of actors/training/engines/pytorch/engine.ts."""
        attached, statistics = self._attached, self._replica.statistics
        if not self._is_check:
            write_values(attached.slots + statistics, self._initial)
            self._initial.flush()
        return {
            "parameters": describe_layout(attached.slots),
            "statistics": describe_layout(statistics),
            "frozen": list(attached.frozen),
            "frozenSum": encode_number(sum(self._frozen_sums.values())),
            "optimizerSize": self._submitted["sizes"]["total"],
            "data": self._submitted["data"],
            "findings": json.dumps(self._submitted),
            "summary": summary,
            "pid": os.getpid(),
            "initial": self._initial.fileno(),
            **{"buckets": [0], "resident": not self._is_asynchronous, "tracksUsage": True, "sumsLoss": False, "hasMetrics": False},
            **{"optimizerName": None, "optimizerRate": None, "scheduler": None, "updated": [], "notes": [], "pipes": []},
        }

    def _move_output(self, folder: str) -> list[str]:
        """Moves the files in `output_dir` to `output` in the job's folder, and returns their names relative to that."""
        names = []
        for parent, _, files in os.walk(self._output):
            for file in sorted(files):
                name = os.path.join("output", os.path.relpath(os.path.join(parent, file), self._output))
                os.makedirs(os.path.dirname(os.path.join(folder, name)), exist_ok=True)
                os.replace(os.path.join(parent, file), os.path.join(folder, name))
                names.append(name)
        return names
