"""Answers the requests of a trainer from inside a script's loops. docs/internals/attach.md says where the script waits for which."""

import contextlib
import dataclasses
import enum
import functools
import gc
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NoReturn

from ...compat.writers import open_hdf5_files
from ...differences import differences
from ...errors import AbortedError, IneligibleNodeError, JobStoppedError, PeerLostError, UndonePass, UsageError, logger
from ...model.architecture import architecture_metadata
from ...node.channel import bytes_of, shared_tensor
from ...node.protocol import (
    Arena,
    Connect,
    Describe,
    Digest,
    Download,
    Export,
    Group,
    Locate,
    Open,
    Redeliver,
    Reply,
    Request,
    Seek,
    Settle,
    Squares,
    Start,
    Step,
    Update,
    encode_number,
)
from ...node.replies import (
    DigestReply,
    ExportReply,
    LogValues,
    SentDecisions,
    SentScore,
    SettleReply,
    SquaresReply,
    Status,
    StepReply,
)
from ...node.settings import Settings
from ...step.step_sum import Totals
from ...waits import loading, saving, script_clock
from ..code.check import CodeCheck
from ..evaluation import Evaluators
from ..gradients.collectives import Allreduce, broadcast
from ..loaders.data_check import OTHER_SAMPLES
from ..loaders.samples import EpochSize, Samples
from ..splits.split import Split
from ..state.decisions import Score
from ..state.script_state import ScriptState
from ..step_logs import StepLogs
from .description import describe_loop, describe_model
from .files import ScriptFiles
from .output import silence
from .requests import Requests
from .stages import StageFile
from .state_arenas import NO_DIGEST, StateArenas
from .trainer import Limits, Positions, Share, Trainer, ValidationResult


class Phase(enum.Enum):
    """Where the script is. A synchronous step goes from `WAITING` through `COMPUTING` and `UPDATING` back to `WAITING`."""

    # It has not entered its loop over epochs, so it can still take the state of any step.
    SETTING_UP = enum.auto()
    # It is before a step's inner loop, or after its last epoch.
    WAITING = enum.auto()
    # Only in an asynchronous job: it has copied the parameters for its next step, and may be changing them at the start of an epoch.
    COPIED = enum.auto()
    # It is in the loop over a step's micro-batches, which starts again after a failure.
    COMPUTING = enum.auto()
    # It runs `optimizer.step()` and all code up to the next step. The trainer waits for the reply meanwhile.
    UPDATING = enum.auto()


class MeshTrainer(Trainer):
    """The trainer of a synchronous job.

    Args:
        summary: Sentences for the job's log.
    """

    is_main = False
    is_on_mesh = True
    # The process sets it, because it outlasts the stages.
    code: CodeCheck

    def __init__(
        self, state: ScriptState, split: Split, requests: Requests, settings: Settings, summary: list[str], files: ScriptFiles
    ) -> None:
        super().__init__(state)
        self._split, self._requests, self._settings, self._summary = split, requests, settings, summary
        self._attached, self._replica, self._channel = split.attached, split.replica, requests.channel
        self._arenas = StateArenas(state, split, requests.channel, settings)
        self._files, self.output_dir = files, files.output_dir
        self._stage_file = StageFile(files.output_dir, settings.stage)
        self._initial = tempfile.TemporaryFile(dir=settings.scratch)  # noqa: SIM115
        self._samples: Samples | None = None
        self._result_files: list[str] = []
        self._owes_result = False
        self._phase = Phase.SETTING_UP
        # It is set if the script has run code for its description that it must not have run for its steps. It then has to restart.
        self._restore_output: Callable[[], None] | None = None
        # The request `join` or `export` for which the parts of a split model have last connected.
        self._connected: Request | None = None
        self._started = self._waited_ms = 0.0

    @property
    def is_stopped(self) -> bool:
        return isinstance(self._requests.pending, Export)

    @property
    def _is_at_step_limit(self) -> bool:
        limits = (self._limits.max_steps, self._settings.steps)
        return any(limit is not None and self._state.steps_taken >= limit for limit in limits)

    @property
    def _has_taken_last_step(self) -> bool:
        return self._state.position.epoch >= self._limits.epochs or self._state.has_stopped or self._is_at_step_limit

    # The loop over epochs

    def begin(self, limits: Limits) -> None:
        self._files.check_start()
        self.code.begin(self._files.submitted_releases() if differences.stops else {}, is_compared=not self._settings.is_split)
        self._limits = limits
        submitted = self._settings.found.get("data", {}).get("script")
        if submitted is not None and limits != Limits(submitted["epochs"], submitted["maxSteps"]):
            raise IneligibleNodeError("the script has other limits in job.epochs() on this node than on the one that checked it")
        if self._requests.pending is self._requests.opening:
            description = describe_model(self._split, self._settings, self._arenas.frozen_sums, self._initial)
            recorded = self._state.hyperparameters.record()
            description["hyperparameters"] = None if recorded is None else recorded | self._state.starting_values.record()
            self._requests.reply(description)
        if isinstance(self._wait(), Describe):
            self._prepare_description()
        self._phase = Phase.WAITING
        self._split.begin()

    def _prepare_description(self) -> None:
        """The script goes on to its first step before the job has a group, so it acts as it would alone."""

        def require_restart() -> None:
            # What the script prints from here on would be wrong.
            self._restore_output = self._restore_output or silence()

        # The parts of a split model must all take the same path through the script.
        self.is_main = self._split.peers is not None or self.agree("main", True)[1]
        self._split.run_alone(require_restart)
        if self._has_taken_last_step:
            # A run that is resumed after its last step would not reach its loader.
            self._state.rewind()
            require_restart()

    def wait_for_epoch(self) -> bool:
        return not self._is_at_step_limit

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
        is_first = isinstance(self._requests.pending, Describe) and self.is_main and self._restore_output is None
        self._files.reach_steps(self._state.position.step, is_first)
        # The garbage collector would otherwise keep visiting the million objects of the imported libraries.
        gc.freeze()
        if isinstance(self._requests.pending, Describe):
            self._describe(samples)
        elif not samples.matches(self._settings.found["data"]):
            raise IneligibleNodeError(OTHER_SAMPLES)
        elif isinstance(self._requests.pending, Seek):
            self._wait()
            if self._state.may_skip_steps:
                self.on_skip(self._state.steps_taken)
            self._state.may_skip_steps = False

    def _enters_loops_for(self, request: Seek) -> bool:
        """A script that has had to restart does not read ahead again."""
        return self._phase is Phase.SETTING_UP and not (request.ahead is not None and self._requests.is_restarted)

    def _seek(self, request: Seek) -> None:
        state = self._state
        if self._samples is None or self._phase is not Phase.WAITING:
            return
        epoch, position = request.ahead or (state.position.epoch, state.position.samples)
        if request.ahead is not None and not state.may_skip_steps:
            self._restart("it uses job.step at the start of an epoch, and so cannot read its stream before it joins")
        if epoch == state.epoch:
            self._samples.seek(epoch, position)
        elif request.ahead is not None:
            self._restart("the job has begun another epoch")

    def _describe(self, samples: Samples) -> None:
        description = describe_loop(
            self._split, samples, self._limits, self._state.position.epoch, self._summary, {}, self._settings.skip_model
        )
        self._requests.opening.message["findings"] = description["findings"]
        self._settings = dataclasses.replace(self._settings, findings=description["findings"])
        self._requests.reply(description)
        self._wait()
        if self._split.peers is not None and not self.is_main:
            list(self.logged.take())

    def end(self) -> None:
        self._replica.buffer_merge.report_unmerged()
        if not self.is_stopped:
            if isinstance(self._requests.pending, Describe):
                raise UsageError("the script has left its loop over job.epochs() before its first step")
            self.report_logged()
            self._finish_update()
            self._wait_for_export()
        request = self._requests.pending
        assert isinstance(request, Export)
        if self.is_main:
            self._state.variables.report_lacking()
        differences.stop_if_any(of_all_trainers=True)
        # The code at the end of an epoch may have changed the model if the job has a limit of steps.
        self._load_result(request)
        pretrained = self._attached.pretrained()
        request.metadata |= architecture_metadata(pretrained.models, pretrained.trained_around())
        self._owes_result = True
        if not self.defers_result:
            self.save_result()

    def save_deferred_result(self) -> None:
        super().save_deferred_result()
        if self._owes_result and isinstance(self._requests.pending, Export):
            self.save_result()

    def _load_result(self, request: Export) -> None:
        self._replica.load(shared_tensor(request.parameters) if request.is_main else self._stage_file.read()[0])

    def leave_stage(self) -> None:
        """Reports that the script trains again, and returns when the request `open` for that is pending."""
        request = self._requests.next()
        assert isinstance(request, Export)
        if request.is_main:
            self._stage_file.write(shared_tensor(request.parameters), shared_tensor(self._arenas.place))
        self.report_logged()
        while not isinstance(request, Open):
            self._requests.reply(ExportReply(hasNextStage=True) if isinstance(request, Export) else self._answer(request))
            request = self._requests.next()
        self._requests.reopen()

    def save_result(self) -> None:
        assert isinstance(self._requests.pending, Export)
        self._owes_result = False
        if not self.is_main:
            return
        if self._settings.skip_model:
            self._split.skip_result()
            return
        self._result_files = self._split.save_result(self._requests.pending)
        self._channel.notify("saved", self._result_files)

    def _wait_for_export(self) -> None:
        if not isinstance(self._wait(), Export):
            raise UsageError("the script has left its loop over job.epochs() on this trainer before it took a step, but the others go on")

    def fail(self, error: BaseException) -> None:
        self._requests.fail_forever(self._split.explain(error))

    def finish(self) -> NoReturn:
        """Delivers the results once the script has ended."""
        if not self.is_stopped:
            raise UsageError("the script ended without taking a step; loop over job.epochs() and job.steps()")
        differences.stop_if_any()
        self.report_logged()
        self._requests.reply(
            ExportReply(files=self._result_files, finalScore=_encode_score(self.final_score), outsideMs=script_clock.now())
        )
        # A new generation asks for the results again if this one ends before the job does.
        self._arenas.follow(self._requests.next())
        self._requests.restart_script(self._arenas.place, self._arenas.shared_parameters)

    # A step

    def wait_for_step(self) -> bool:
        if self._state.position.step % self._settings.log_every == 0:
            self.report_logged()
        self._finish_update()
        return not isinstance(self._wait(), Export)

    def next_in_step(self, samples: Samples) -> Share | Update:
        self._phase = Phase.COMPUTING
        if self._state.step_start.is_ahead:
            self._load(["parameters", "optimizer"])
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
        self._phase = Phase.UPDATING
        self._arenas.outdated = {"parameters", "optimizer"}
        self._arenas.release()
        self.was_asked_for_main = False
        return request

    def _share_of(self, request: Step) -> Share:
        self._started = time.perf_counter()
        self._waited_ms = loading.ms + saving.ms
        batch = request.batch
        replicas = None if self._settings.has_local_steps else request.replicas
        positions = Positions(batch["epoch"], batch["start"], batch["end"], request.pieces, replicas)
        if (request.continues or request.probe) and positions.start == positions.end:
            # An empty batch does not say where it is.
            positions = positions._replace(start=self._state.position.samples, end=self._state.position.samples)
        is_local = request.keep_gradients or (self._settings.volatile and not request.sums_gradients)

        def upcoming() -> Iterator[Positions]:
            # A trainer may have no samples in a small step.
            later = (Positions(*fields)._replace(replicas=replicas) for fields in batch["upcomingShares"])
            return (share for share in later if share.epoch == positions.epoch and share.pieces > 0)

        if request.probe is not None:
            return Share(positions, upcoming, is_local=True, probe=request.probe)
        return Share(positions, upcoming, is_local, request.summed_positions, request.by_tensor, request.continues, request.reports_buckets)

    def report(self, totals: Totals, fields: Status) -> None:
        self._requests.reply(self._outcome(totals) | fields)

    def report_with_logs(self, totals: Totals, fields: Status, logs: StepLogs) -> None:
        request = self._requests.pending
        if isinstance(request, Step) and request.logs_as is not None:
            self._requests.reply(self._outcome(totals) | fields, bytes_of(logs.vector(*request.logs_as)))
        else:
            self.report(totals, fields)

    def _outcome(self, totals: Totals) -> StepReply:
        return {
            "lossSum": encode_number(totals.loss_sum),
            "denominator": totals.weight,
            "correct": None,
            "rate": self._attached.rate(),
            "computeMs": 1000 * (time.perf_counter() - self._started),
            "waits": {"dataMs": loading.take(), "saveMs": saving.take(), "beforeStepMs": self._waited_ms},
            "times": self.times.take(),
        }

    def report_abort(self, error: AbortedError) -> None:
        self._requests.fail(error)

    def _pending_update(self) -> Update | None:
        """Returns the update whose code the script is running."""
        request = self._requests.pending
        return request if isinstance(request, Update) and self._phase is Phase.UPDATING else None

    def _finish_update(self) -> None:
        """An update is complete when the script asks for the next step, so that its state includes the code between the steps."""
        if self._phase is not Phase.UPDATING:
            return
        self._arenas.move_optimizers()
        self._files.after_step(self._state.position.step)
        if self.is_main and self.was_asked_for_main and self._has_taken_last_step:
            # The other trainers have skipped some of this code. The reply tells them that it need not be repeated.
            self._files.save(self._state.position.step, waits=True)
        self._requests.reply(Status(rate=self._attached.rate(), decisions=self._decisions()))
        self._phase = Phase.WAITING

    def _decisions(self) -> SentDecisions:
        """Returns the field of a reply from which the trainer learns what the script has decided."""
        state = self._state
        return {
            "step": state.position.step,
            "epoch": state.position.epoch,
            "hasStopped": state.has_stopped,
            "emptySteps": state.decisions.empty_steps,
            "score": _encode_score(state.decisions.latest),
            "askedForMain": self.was_asked_for_main and self._phase is Phase.UPDATING,
        }

    # The script's calls

    def replicas(self, is_computing: bool) -> tuple[Allreduce | None, int] | None:
        request, update = self._requests.pending, self._pending_update()
        if is_computing:
            return self._channel.allreduce if isinstance(request, Step) and request.allreduce else None, 0
        if update is None:
            return None
        if update.ranks:
            self._files.before_collective(self._state.position.step)
        return (self._channel.allreduce, update.ranks) if update.ranks else (None, 1)

    def replica_index(self) -> int:
        update = self._pending_update()
        return 0 if update is None else update.rank

    def has_other_code(self) -> bool:
        return differences.stops and self.code.may_change_results()

    def with_same_code(self, evaluators: Evaluators | None) -> Evaluators | None:
        update = self._pending_update()
        can_compare = update is not None and update.compares_code
        if self.is_main or (evaluators is not None and not can_compare):
            self.code.warn_if_different()
        if evaluators is None or not can_compare:
            return evaluators
        return dataclasses.replace(evaluators, select=functools.partial(self.code.select, is_main=self.is_main)).compared()

    def share_validation(self, own: ValidationResult | None) -> ValidationResult | None:
        update = self._pending_update()
        if update is None or not update.sums_over_job:
            return own
        result: ValidationResult | None = broadcast(functools.partial(self._channel.allreduce, over_job=True), own)
        return result

    def agree(self, name: str, value: Any) -> tuple[Any, bool]:
        if self._settings.stage > 1:
            name = f"{name}_{self._settings.stage}"
        return self._requests.agree(name, value)

    def report_logged(self) -> None:
        for step, values in self.logged.take():
            self._channel.notify("logValues", LogValues(step=step, values={name: encode_number(value) for name, value in values.items()}))

    # Requests

    def _wait(self) -> Request:
        """Answers requests until one needs the script to continue, and returns that one. It stays pending.

        The parts of a split model connect only now, because a part that has been given another state may have had to restart its script.
        """
        while True:
            if not isinstance(self._requests.pending, Describe):
                self._split.before_request()
            request = self._next_for_script()
            if self._split.peers is None or isinstance(request, Describe):
                return request
            if self.is_stopped and self._phase is Phase.COMPUTING:
                # The script is about to restart, and connects after that.
                return request
            if isinstance(request, Update):
                # A replica without samples has had no request `step`. An update must also go on if its generation has ended.
                with contextlib.suppress(AbortedError):
                    self._connect(self._requests.joined)
                self._split.before_update(request)
                return request
            try:
                self._connect(request if isinstance(request, Export) else self._requests.joined)
                if isinstance(request, Connect):
                    self._requests.reply({})
                    continue
                if isinstance(request, Step):
                    self._split.before_step()
                return request
            except AbortedError as error:
                if isinstance(request, Export):
                    raise PeerLostError from None
                self._requests.fail(error)

    def _next_for_script(self) -> Request:
        if isinstance(self._requests.pending, Export):
            return self._requests.pending
        while True:
            request = self._requests.next()
            self._arenas.follow(request)
            if self._restore_output is not None and not isinstance(request, Describe):
                self._restore_output()
                self._restart("its first run was only a check")
            if isinstance(request, Start):
                self._replica.bind(request)
            stale, request.stale = request.stale, []
            if "optimizer" in stale:
                is_interrupted, self._channel.has_lost_sum = self._channel.has_lost_sum or self._state.is_ahead_of_script, False
                self._state.repairs.is_expected = self._phase is Phase.WAITING and not is_interrupted
            self._load(stale)
            if isinstance(request, Export):
                self._replica.reducer.hooks.remove()
                self._replica.unshare_parameters()
                self._split.hold_slots()
                self._load_result(request)
                self.is_main = request.is_main
            if isinstance(request, Step | Update):
                self.is_main = request.is_main
            if isinstance(request, Step | Update | Export):
                self._files.before_code(self._state.position.step, self.is_main, ends_stage=isinstance(request, Export))
            if isinstance(request, Seek) and self._enters_loops_for(request):
                self.is_main, self._state.may_skip_steps = request.is_main, request.ahead is not None
                return request
            if isinstance(request, Connect | Describe | Step | Update | Export):
                return request
            self._requests.reply(self._answer(request))

    def _answer(self, request: Request) -> Reply:
        if isinstance(request, Group):
            return self._replica.answer_group(request)
        if isinstance(request, Redeliver):
            self._replica.redeliver()
        if isinstance(request, Seek):
            self._seek(request)
        if isinstance(request, Settle):
            # After its last step, the script may be waiting in a generator that is being closed, which swallows exceptions.
            if request.unwinds and not self._has_taken_last_step:
                if request.is_pause:
                    self._files.disown()
                raise JobStoppedError
            for file in open_hdf5_files():
                file.flush()
            return SettleReply(hasEnded=False)
        if isinstance(request, Locate):
            return Status(decisions=self._decisions())
        if isinstance(request, Digest):
            return DigestReply(digest=self._arenas.digest())
        if isinstance(request, Squares):
            return SquaresReply(squares=encode_number(self._split.gradient_squares(request)))
        # A script that has yet to run anything on a loaded state would forget that it is ahead of it.
        if isinstance(request, Download) and not (self._phase is Phase.SETTING_UP and self._arenas.is_loaded):
            self._arenas.store(request.arena)
        return {}

    def _connect(self, occasion: Request | None) -> None:
        peers, joined = self._split.peers, self._requests.joined
        if occasion is self._connected:
            return
        assert peers is not None and joined is not None
        is_in_loops = self._phase is not Phase.SETTING_UP
        # A new part runs the script from the top. The code on the way may call the model, so the others have to run it too.
        while len(set(peers.gather(bytes([is_in_loops])))) > 1:
            if is_in_loops:
                self.restart_from_here("another trainer of its replica starts it")
        if len(set(peers.gather(self._state.randomness.digest(self._state.position.epoch)))) > 1:
            raise UsageError("the parts of the model have different random seeds; with a split, the script must set a fixed seed, or none")
        self._split.join(joined)
        self._connected = occasion

    # Restarts

    def _load(self, arenas: Sequence[Arena]) -> None:
        """Takes over the arenas that have changed on the host. A script that is running cannot move to another step, so it restarts."""
        if not self._arenas.load(arenas, is_in_loops=self._phase is not Phase.SETTING_UP):
            self._restart()
        hyperparameters = self._state.hyperparameters
        notice, hyperparameters.notice = hyperparameters.notice, None
        if notice is not None and self._phase is Phase.SETTING_UP and self.agree("hyperparameters", True)[1]:
            (logger.warning if hyperparameters.applied_by is None else logger.info)(notice)

    def restart_from_here(self, reason: str) -> NoReturn:
        """Runs the script from the top, and continues with its present state."""
        if not self.is_stopped:
            self.store_state()
        self._restart(reason)

    def store_state(self) -> None:
        self._files.save(self._state.position.step)
        for arena in list(self._arenas.outdated):
            self._arenas.store(arena)

    def fail_pass(self, error: BaseException, undone: UndonePass) -> NoReturn:
        """Reports an error after `store_state`. The trainer may then save that state, or have the script start again from it."""
        self._requests.fail(error, undone)
        while True:
            request = self._requests.next()
            self._arenas.follow(request)
            if isinstance(request, Group) and request.call == "close":
                self._requests.reply(self._answer(request))
            elif isinstance(request, Settle):
                self._requests.reply(SettleReply(hasEnded=False))
            elif isinstance(request, Digest) and not request.stale:
                self._requests.reply(DigestReply(digest=NO_DIGEST))
            elif isinstance(request, Download) and not request.stale:
                self._requests.reply({})
            else:
                self._restart("an error has ended its step")

    def _restart(self, reason: str = "the job continues from another step than this trainer's") -> NoReturn:
        logger.info(f"restarting the script, because {reason}")
        if self._samples is not None:
            self._samples.close()
        self._requests.restart_script(self._arenas.place, self._arenas.shared_parameters)


def _encode_score(score: Score | None) -> SentScore | None:
    if score is None:
        return None
    return {"name": score.name, "value": encode_number(score.value), "higherIsBetter": score.higher_is_better, "step": score.step}
