"""Answers the requests of a trainer from inside a script's loops. docs/internals/attach.md says where the script waits for which."""

import contextlib
import dataclasses
import gc
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NoReturn

from ..errors import AbortedError, IneligibleNodeError, PeerLostError, UsageError, logger
from ..model.architecture import architecture_metadata
from ..node.channel import shared_tensor
from ..node.protocol import (
    Arena,
    Describe,
    Digest,
    Download,
    Export,
    Group,
    Locate,
    Message,
    Request,
    Squares,
    Start,
    Step,
    Update,
    encode_number,
)
from ..step.step_sum import Totals
from .collectives import Allreduce
from .course import Course, Score
from .description import describe_loop, describe_model
from .files import ScriptFiles
from .output import silence
from .packing import PackedState
from .requests import Requests
from .samples import EpochSize, Samples
from .settings import Settings
from .split import Split
from .state import Position, ScriptState
from .state_arena import StateArena
from .trainer import Limits, Positions, Share, Trainer, own_update


class MeshTrainer(Trainer):
    """The trainer of a synchronous job.

    Args:
        summary: Sentences for the job's log.
    """

    is_main = False
    is_on_mesh = True

    def __init__(
        self, state: ScriptState, split: Split, requests: Requests, settings: Settings, summary: list[str], files: ScriptFiles
    ) -> None:
        super().__init__(state)
        self._split, self._requests, self._settings, self._summary = split, requests, settings, summary
        self._attached, self._replica, self._channel = split.attached, split.replica, requests.channel
        self._arena = StateArena(requests.channel, settings, split.distribute)
        self._files, self.output_dir = files, files.output_dir
        self._frozen_sums = self._attached.frozen_sums()
        self._initial = tempfile.TemporaryFile(dir=settings.scratch)  # noqa: SIM115
        self._samples: Samples | None = None
        self._result_files: list[str] = []
        # Whether the script has entered its loop over epochs, and whether it is inside a step.
        self._has_begun = self._is_in_step = False
        # It is set if the script has run code for its description that it must not have run for its steps. It then has to restart.
        self._restore_output: Callable[[], None] | None = None
        self._is_loaded = False
        # The arenas that are out of date because the script has taken a step.
        self._unsaved: set[Arena] = set()
        self._has_moved_optimizers = False
        # The request `join` or `export` for which the parts of a split model have last connected.
        self._connected: Request | None = None
        self._started = 0.0

    # The loop over epochs

    def begin(self, limits: Limits) -> None:
        self._limits = limits
        submitted = self._settings.found.get("data", {}).get("script")
        if submitted is not None and limits != Limits(submitted["epochs"], submitted["maxSteps"]):
            raise IneligibleNodeError("the script has other limits in job.epochs() on this node than on the one that checked it")
        if self._requests.pending is self._requests.opening:
            self._requests.reply(describe_model(self._split, self._settings, self._frozen_sums, self._initial))
        if isinstance(self._wait(), Describe):
            self._prepare_description()
        self._has_begun = True
        self._split.begin()

    def _prepare_description(self) -> None:
        """The script goes on to its first step before the job has a group, so it acts as it would alone."""

        def require_restart() -> None:
            # What the script prints from here on would be wrong.
            self._restore_output = self._restore_output or silence()

        # The parts of a split model must all take the same path through the script.
        self.is_main = self._split.peers is not None or self.agree("main", True)[1]
        self._split.run_alone(require_restart)
        position, limits = self._state.position, self._limits
        step_limits = [limit for limit in (limits.max_steps, self._settings.steps) if limit is not None]
        state = self._state
        if position.epoch >= limits.epochs or state.has_stopped or any(state.steps_taken >= limit for limit in step_limits):
            # A run that is resumed after its last step would not reach its loader.
            state.position, state.course, state.is_ahead_of_script = Position(), Course(), False
            state.randomness.begin()
            require_restart()

    def wait_for_epoch(self) -> bool:
        return self._settings.steps is None or self._state.steps_taken < self._settings.steps

    def enter_steps(self) -> None:
        # The loaded state includes the effects of the code that the script has just run on it.
        if self._state.is_ahead_of_script:
            self._state.is_ahead_of_script = False
            self._load(["parameters", "optimizer"])

    def known_size(self) -> EpochSize | None:
        data = self._settings.found.get("data")
        return None if data is None else EpochSize(data["count"], data["script"]["batchSize"])

    def use(self, samples: Samples) -> None:
        self._samples = samples
        self._attached.check_unattached()
        # The garbage collector would otherwise keep visiting the million objects of the imported libraries.
        gc.freeze()
        if isinstance(self._requests.pending, Describe):
            self._describe(samples)
        elif samples.digest() != self._settings.found["data"]["digest"]:
            raise IneligibleNodeError(
                "the script's loader gives other samples on this node than on the one that checked it; "
                "install the same packages and files on both"
            )

    def _describe(self, samples: Samples) -> None:
        description = describe_loop(self._split, samples, self._limits, self._state.position.epoch, self._summary, {})
        self._requests.opening.message["findings"] = description["findings"]
        self._settings = dataclasses.replace(self._settings, findings=description["findings"])
        self._requests.reply(description)
        self._wait()
        if self._split.peers is not None and not self.is_main:
            list(self.logged.take())

    def end(self) -> None:
        if not self.is_stopped:
            if isinstance(self._requests.pending, Describe):
                raise UsageError("the script has left its loop over job.epochs() before its first step")
            self.report_logged()
            self._finish_update()
            self._wait_for_export()
        request = self._requests.pending
        assert isinstance(request, Export)
        # The code at the end of an epoch may have changed the model if the job has a limit of steps.
        self._replica.load(shared_tensor(request.parameters))
        request.metadata |= architecture_metadata(self._attached.pretrained().models)
        self.save_result()
        self.is_main = True

    def save_result(self) -> None:
        assert isinstance(self._requests.pending, Export)
        self._result_files = self._split.save_result(self._requests.pending)
        self._channel.notify("saved", self._result_files)

    def _wait_for_export(self) -> None:
        if not isinstance(self._wait(), Export):
            raise UsageError("the script has left its loop over job.epochs() on this trainer before it took a step, but the others go on")

    def fail(self, error: BaseException) -> None:
        self._requests.fail_forever(self._split.explain(error))

    def finish(self) -> NoReturn:
        """Delivers the results once the script has ended."""
        request = self._requests.pending
        if not (self.is_stopped and isinstance(request, Export)):
            raise UsageError("the script ended without taking a step; loop over job.epochs() and job.steps()")
        self.report_logged()
        self._requests.reply({"files": self._result_files, "finalScore": _encode_score(self.final_score)})
        # A new generation asks for the results again if this one ends before the job does.
        self._follow_arena(self._requests.next())
        self._requests.restart_script(self._arena.place)

    # A step

    def wait_for_step(self) -> bool:
        if self._state.position.step % self._settings.log_every == 0:
            self.report_logged()
        self._finish_update()
        return not isinstance(self._wait(), Export)

    def next_in_step(self, samples: Samples) -> Share | Update:
        self._is_in_step = True
        if self._replica.share_parameters(self._split.can_move):
            self._split.hold_slots()
        request, position = self._wait(), self._state.position
        if isinstance(request, Step):
            share = self._share_of(request)
            offset = share.positions.start - position.samples
            assert share.positions.epoch == position.epoch and 0 <= offset < samples.size.batch_size, "the script is at the trainer's step"
            return share
        if not isinstance(request, Update):
            # The job ends at a step that this script has already entered, and it must not run the code after that step.
            self._restart()
        assert request.progress["step"] == position.step, "the script is at the trainer's step"
        self._is_in_step, self._unsaved = False, {"parameters", "optimizer"}
        return request

    def _share_of(self, request: Step) -> Share:
        self._started = time.perf_counter()
        batch = request.batch
        positions = Positions(batch["epoch"], batch["start"], batch["end"], request.pieces)
        is_local = request.keep_gradients or (self._settings.volatile and not request.sums_gradients)

        def upcoming() -> Iterator[Positions]:
            # A trainer may have no samples in a small step.
            later = (Positions(*fields) for fields in batch["upcoming"])
            return (share for share in later if share.epoch == positions.epoch and share.pieces > 0)

        return Share(positions, upcoming, is_local, request.summed_positions)

    def report(self, totals: Totals, fields: Message) -> None:
        self._requests.reply(self._outcome(totals) | fields)

    def _outcome(self, totals: Totals) -> Message:
        return {
            "lossSum": encode_number(totals.loss_sum),
            "denominator": totals.weight,
            "correct": None,
            "rate": self._attached.rate(),
            "computeMs": 1000 * (time.perf_counter() - self._started),
        }

    def report_abort(self, error: AbortedError) -> None:
        self._requests.fail(error)

    def _pending_update(self) -> Update | None:
        """Returns the update whose code the script is running."""
        request = self._requests.pending
        return request if isinstance(request, Update) and request.progress["step"] < self._state.position.step else None

    def _finish_update(self) -> None:
        """An update is complete when the script asks for the next step, so that its state includes the code between the steps."""
        if self._pending_update() is None:
            return
        if not (self._has_moved_optimizers or self._attached.is_on_gpu):
            # The optimizers' state moves into the arena now, so that it never takes twice the memory for long.
            self._has_moved_optimizers = True
            self._store_state()
        self._files.after_step(self.is_main)
        self._requests.reply({"rate": self._attached.rate()} | self._course())

    def _course(self) -> Message:
        """Returns the fields of a reply from which the trainer learns what the script has decided. See `ScriptCourse` in engine.ts."""
        state = self._state
        position, course = state.position, state.course
        decisions = {"hasStopped": state.has_stopped, "emptySteps": course.empty_steps, "score": _encode_score(course.latest)}
        return {"course": {"step": position.step, "epoch": position.epoch, **decisions}}

    # The script's calls

    def replicas(self, is_computing: bool) -> tuple[Allreduce | None, int] | None:
        request, update = self._requests.pending, self._pending_update()
        if is_computing:
            return self._channel.allreduce if isinstance(request, Step) and request.allreduce else None, 0
        if update is None:
            return None
        return (self._channel.allreduce, update.ranks) if update.ranks else (None, 1)

    def replica_index(self) -> int:
        update = self._pending_update()
        return 0 if update is None else update.rank

    def agree(self, name: str, value: Any) -> tuple[Any, bool]:
        answer = self._channel.ask("agree", {"name": name, "value": value})
        return answer["value"], answer["isFirst"]

    def report_logged(self) -> None:
        for step, values in self.logged.take():
            self._channel.notify("logValues", {"step": step, "values": {name: encode_number(value) for name, value in values.items()}})

    # Requests

    def _wait(self) -> Request:
        """Answers requests until one needs the script to continue, and returns that one. It stays pending.

        The parts of a split model connect only now, because a part that has been given another state may have had to restart its script.
        """
        while True:
            if not isinstance(self._requests.pending, Describe):
                self._split.before_request()
            request = self._next_for_script()
            if self._split.peers is None or isinstance(request, Describe) or (isinstance(request, Export) and self._is_in_step):
                return request
            if isinstance(request, Update):
                # A replica without samples has had no request `step`. An update must also go on if its generation has ended.
                with contextlib.suppress(AbortedError):
                    self._connect(self._requests.joined)
                self._split.before_update(request)
                return request
            try:
                self._connect(request if isinstance(request, Export) else self._requests.joined)
                if isinstance(request, Step):
                    self._split.before_step()
                return request
            except AbortedError as error:
                if isinstance(request, Export):
                    raise PeerLostError from None
                self._requests.fail(error)

    def _next_for_script(self) -> Request:
        while True:
            request = self._requests.next()
            self._follow_arena(request)
            if self._restore_output is not None and not isinstance(request, Describe):
                self._restore_output()
                self._restart("it has run up to its loader only to be checked")
            if isinstance(request, Start):
                self._replica.bind(request)
            stale, request.stale = request.stale, []
            self._load(stale)
            if isinstance(request, Export) and not self.is_stopped:
                self._replica.unshare_parameters()
                self._split.hold_slots()
                self._replica.load(shared_tensor(request.parameters))
                self.is_stopped = self.is_main = True
            if isinstance(request, Step | Update):
                self.is_main = request.is_main
            if isinstance(request, Describe | Step | Update | Export):
                return request
            self._requests.reply(self._answer(request))

    def _follow_arena(self, request: Request) -> None:
        if isinstance(request, Start) or "optimizer" in request.stale:
            self._arena.move_to(request.optimizer)

    def _answer(self, request: Request) -> Message:
        if isinstance(request, Group):
            return self._replica.answer_group(request)
        if isinstance(request, Locate):
            return self._course()
        if isinstance(request, Digest):
            self._check_unshared()
            parameters = [*(slot.tensor for slot in self._attached.slots), self._replica.read_buffers()]
            return {"digest": PackedState(self._state.collect()).digest(parameters)}
        if isinstance(request, Squares):
            return {"squares": encode_number(self._split.gradient_squares(request))}
        # A script that has yet to run anything on a loaded state would forget that it is ahead of it.
        if isinstance(request, Download) and (self._has_begun or not self._is_loaded):
            self._download(request.arena)
        return {}

    def _connect(self, occasion: Request | None) -> None:
        peers, joined = self._split.peers, self._requests.joined
        if occasion is self._connected:
            return
        assert peers is not None and joined is not None
        # A new part runs the script from the top. The code on the way may call the model, so the others have to run it too.
        while len(set(peers.gather(bytes([self._has_begun])))) > 1:
            if self._has_begun:
                self.restart_from_here("another trainer of its replica starts it")
        if len(set(peers.gather(self._state.randomness.digest(self._state.position.epoch)))) > 1:
            raise UsageError("the parts of the model have different random seeds; with a split, the script must set a fixed seed, or none")
        self._split.join(joined)
        self._connected = occasion

    # The state

    def _download(self, arena: Arena) -> None:
        self._unsaved.discard(arena)
        if arena == "parameters":
            return self._replica.store(self._replica.parameters)
        self._check_unshared()
        self._store_state()

    def _check_unshared(self) -> None:
        """Looks for changes to the tensors that the trainers do not share."""
        self._attached.check_frozen(self._frozen_sums)
        warning = self._attached.stray_warning()
        if warning is not None:
            logger.warning(warning)

    def _store_state(self) -> None:
        # In an asynchronous job, the trainer reads the arena while the script continues.
        self._arena.write(self._state.collect(), [] if self._settings.volatile else self._attached.optimizer_tensors())

    def _load(self, arenas: Sequence[Arena]) -> None:
        """Takes over the arenas that have changed on the host. A script that is running cannot move to another step, so it restarts."""
        self._unsaved.difference_update(arenas)
        if "optimizer" in arenas:
            state = self._arena.read()
            if self._has_begun and not self._state.is_reachable(state):
                self._restart()
            if state is not None:
                self._state.is_ahead_of_script = not self._has_begun and state["isInEpoch"]
                self._state.restore(state)
                self._is_loaded = True
            elif self._is_loaded:
                self._restart()
            elif self._settings.fixed_sizes is None:
                # The job starts from the script's own parameters.
                return
        if "parameters" in arenas:
            self._replica.load(self._replica.parameters)

    def restart_from_here(self, reason: str) -> NoReturn:
        """Runs the script from the top, and continues with its present state."""
        for arena in [] if self.is_stopped else list(self._unsaved):
            self._download(arena)
        self._restart(reason)

    def _restart(self, reason: str = "the job continues from another step than this trainer's") -> NoReturn:
        logger.info(f"restarting the script, because {reason}")
        if self._samples is not None:
            self._samples.close()
        self._requests.restart_script(self._arena.place)


def _encode_score(score: Score | None) -> Message | None:
    if score is None:
        return None
    return {"name": score.name, "value": encode_number(score.value), "higherIsBetter": score.higher_is_better, "step": score.step}


class AsynchronousTrainer(MeshTrainer):
    """The script takes whole steps on a copy of the parameters, and the trainer adds the change to its replica."""

    # The update of the step that has just been computed, and whether the change of a step has yet to be delivered.
    _update: Update | None = None
    _has_change = False
    # Whether the next step has its copy of the parameters already, which the code at the start of an epoch may have changed.
    _has_copy = False
    # Whether the latest step had samples of the job's last epoch. The script counts its own epochs, which may lag.
    _is_job_ending = False

    def wait_for_epoch(self) -> bool:
        self.report_logged()
        self._finish_update()
        request = self._wait()
        if isinstance(request, Step) and not self._has_copy:
            self._replica.copy_for_step()
            self._has_copy = not self._state.is_ahead_of_script
        return not isinstance(request, Export)

    def leave_steps(self) -> None:
        """If this epoch is the script's last, the code at its end must validate and save the job's final model instead of this replica."""
        if self._state.position.epoch >= self._limits.epochs:
            self._finish_update()
            self._wait_for_export()
        elif self._is_job_ending:
            self.wait_for_epoch()

    def next_in_step(self, samples: Samples) -> Share | Update:
        update, self._update = self._update, None
        if update is not None:
            self._has_change, self._unsaved = True, {"optimizer"}
            return update
        request = self._wait()
        if not isinstance(request, Step):
            self._restart()
        if not self._has_copy:
            self._replica.copy_for_step()
        self._has_copy = False
        self._is_job_ending = request.batch["epoch"] >= self._limits.epochs - 1
        return self._share_of(request)

    def report(self, totals: Totals, fields: Message) -> None:
        request = self._requests.pending
        if not (isinstance(request, Step) and request.sums_gradients):
            self._update = own_update(totals)
            return
        try:
            self._channel.call("sumGradients", {})
        except AbortedError as error:
            # The next request has this step's samples again, divided among the trainers that are left.
            self.report_abort(error)
            return
        self._update = Update(message={}, rate=0, denominator=self._replica.read_totals().weight, gradients="host")

    def _finish_update(self) -> None:
        """The change includes the code between the steps."""
        if self._has_change:
            self._has_change = False
            self._replica.store_change()
            self._files.after_step(self.is_main)
            sent = self._replica.sent_gradients
            rate = {} if sent is None else {"rate": sent.rate}
            self._requests.reply(self._outcome(self._replica.sum.totals) | self._course() | rate)

    def _wait_for_export(self) -> None:
        """A script that has taken all its steps can only be given samples that another trainer has trained on too. It skips them."""
        while isinstance(self._wait(), Step):
            self._replica.copy_for_step()
            self._replica.sum.begin()
            self._replica.store_change()
            self._requests.reply({"lossSum": 0, "denominator": 0, "correct": None, "computeMs": 0} | self._course())
