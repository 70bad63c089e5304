"""Runs a script as `python` would, and gives it its job."""

import contextlib
import dataclasses
import gc
import hashlib
import importlib.util
import itertools
import os
import random
import signal
import sys
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn, cast

import torch

from .. import verify
from ..compat.adapting import order_processes_with
from ..compat.interpreter import (
    postpone_full_collections,
    report_sigterm,
    resume_full_collections,
    run_exit_handlers,
    run_main_file,
    run_main_module,
    silence_argument_errors,
)
from ..compat.torch import forbid_process_groups
from ..compat.trackers import Runs, share_runs
from ..compat.versions import PYTORCH
from ..devices.own_gpu import check_gpu_is_used, keep_gpu_selection, note_gpu_selection, selected_gpus
from ..differences import differences
from ..errors import IneligibleNodeError, PeerLostError, UndonePass, UsageError, is_device_faulty, logger
from ..files.machine_lock import machine_lock
from ..files.writes import patch_libraries
from ..model.blocks import recompute_activations
from ..model.frozen import script_fingerprints
from ..model.state_dict import check_storable
from ..node.channel import Channel, forget_arenas
from ..node.program import seed_generators
from ..node.protocol import Export, Message, Settle, from_message
from ..node.replies import LeadingImports, SettleReply
from ..node.settings import PartSpec, Settings
from ..parts import building
from ..spare.leading import leading_imports
from ..spare.project import AbsentProject, add_script_folders
from ..spare.reads import need_job
from ..wording import address_program, address_strategy, other_commands, worded
from .code.check import CodeCheck
from .code.imports import Imports
from .gradients.replica import Replica
from .job import Job, positive
from .objects.added_groups import may_add_groups
from .objects.attached import Attached
from .process.ending import end_script
from .process.launchers import find_command
from .process.tracked_runs import TrackedRuns
from .process.unchanged import Adapters, UnchangedScript, adapt_frameworks
from .splits.aliases import report_aliases
from .splits.placement import DeferredMoves
from .splits.split import Split
from .state.script_state import ScriptState
from .trainers.asynchronous_trainer import AsynchronousTrainer
from .trainers.files import ScriptFiles, WatchedFiles
from .trainers.local_steps_trainer import LocalStepsTrainer
from .trainers.mesh_trainer import MeshTrainer
from .trainers.output import silence
from .trainers.requests import Requests
from .trainers.stages import IdleTrainer, PastTrainer, Stage
from .trainers.trainer import LoneTrainer, Trainer

# Under plain Python, this variable stands for `--ranks`.
RANKS_VARIABLE = "GRADMESH_RANKS"


@dataclass
class _Process:
    """The process of a trainer. Its `job`, `split` and `trainer` are those of the latest stage."""

    requests: Requests
    settings: Settings
    files: ScriptFiles
    unchanged: UnchangedScript
    runs: TrackedRuns
    code: CodeCheck
    # Whether a handler of the script has got SIGTERM.
    is_terminated: bool = False
    moves: DeferredMoves | None = None
    job: Job | None = None
    split: Split | None = None
    trainer: Trainer | None = None
    # The number of loops over epochs that the script has begun.
    stages: int = 0


@dataclass
class Prepared:
    """A process that is ready for its script's first import."""

    imports: Imports
    # The modules that it has at that point.
    loaded: frozenset[str]
    # It is set if a spare has done the script's leading imports.
    project: AbsentProject | None = None
    # The 32-bit words that these have taken from Python's generator, before the job's seed was known.
    drawn_words: int = 0

    def leading_imports(self, settings: Settings) -> list[str]:
        """The patches of a split model depend on the job, and must precede all of the script's imports."""
        return [] if settings.split is not None else leading_imports(settings.source, settings.file, self.loaded)


class _CurrentRuns:
    """Stands for the job's `TrackedRuns` in patches that may precede the job."""

    def __getattr__(self, name: str) -> Any:
        return getattr(tracked_runs(), name)


_process: _Process | None = None
# Whether this process is the engine of a model's file. The engine's entry point sets it.
is_loading_model_file = False


def _current() -> _Process | None:
    """Returns None under plain Python. A spare has no job either, but must not tell a library so."""
    if _process is None:
        need_job()
    return _process


def is_on_trainer() -> bool:
    """Whether `mesh train` runs the script."""
    return _current() is not None


def job_settings() -> Settings:
    process = _current()
    return Settings() if process is None else process.settings


def tracked_runs() -> TrackedRuns | None:
    process = _current()
    return None if process is None else process.runs


def agree(name: str, value: Any) -> Any:
    """Returns the first value that any trainer has given under a name, also before the script has attached. None only asks."""
    process = _current()
    if process is None or process.settings.mode == "check":
        return value
    # The node allows only short names.
    short_name = hashlib.sha256(name.encode()).hexdigest()[:32]
    return process.requests.agree(short_name, value)[0]


@contextlib.contextmanager
def one_at_a_time() -> Iterator[None]:
    """The jobs of one script take turns too, as those of a sweep have the same downloads."""
    process = _current()
    if process is None:
        yield
        return
    name = os.path.join(os.path.basename(process.settings.source), process.settings.file)
    with machine_lock(name), process.files.preparing():
        yield


def project_folders() -> list[str]:
    """Returns the working directory and the copy of the project, which each trainer has in a place of its own."""
    return [os.getcwd(), *([os.path.realpath(job_settings().source)] if is_on_trainer() else [])]


def requested_ranks() -> int | None:
    """Returns the number of ranks that the job's flag or the environment asks for."""
    if job_settings().ranks is not None:
        return job_settings().ranks
    text = os.environ.get(RANKS_VARIABLE, "")
    if text and not (text.isascii() and text.isdigit() and int(text) > 0):
        raise UsageError(f"{RANKS_VARIABLE} must be a whole number of at least 1, not {text!r}")
    return int(text) if text else None


def implied_ranks() -> int | None:
    """Returns the number of GPUs to each of which a framework would give a batch under plain Python, if that is more than one.

    A user who splits the model, or chooses another strategy, has asked for another training.
    """
    settings = job_settings()
    gpus = selected_gpus(settings.local_gpus)
    if gpus <= 1 or requested_ranks() is not None or settings.split is not None or settings.volatile or settings.has_local_steps:
        return None
    own = uuid.uuid4().hex
    # Only the first trainer to get here says it.
    if agree("implied ranks", own) == own:
        logger.info(f"a step has {gpus} batches, as under plain python on your {gpus} GPUs; for one, pass --ranks 1")
    return gpus


def attach(objects: Sequence[Any], ranks: int | None = None, check: bool = True) -> Job:
    ranks = requested_ranks() or (None if ranks is None else positive("ranks", ranks))
    if _process is not None:
        _process.unchanged.allow_steps()
        job = _attach_to_trainer(_process, objects, ranks, check)
        _process.runs.follow(job)
        return job
    if is_loading_model_file:
        raise UsageError("a file that calls gradmesh.attach() is a script; pass it as mesh train SCRIPT.py, without --model")
    for warning in PYTORCH.warnings(torch.__version__):
        logger.warning(warning)
    if _is_alone_in_notebook():
        logger.warning(
            "in a notebook, this loop trains alone; to use the mesh's devices, call gradmesh.spread() before it, "
            "or save it as a script for mesh train"
        )
    job = Job(_lone_stage(objects, Settings(ranks=ranks), check))
    job.open_stage = lambda has_trained: _lone_stage(objects, Settings(ranks=ranks), check) if has_trained else None
    return job


def _is_alone_in_notebook() -> bool:
    """Returns whether this process is a Jupyter kernel in which `gradmesh.spread()` is not in effect."""
    ipython = sys.modules.get("IPython")
    sessions = getattr(sys.modules.get("gradmesh_engine.spread.host.session"), "sessions", [])
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel") and all(session.is_closed for session in sessions)


def _lone_stage(objects: Sequence[Any], settings: Settings, check: bool) -> Stage:
    attached = Attached(objects, adds_groups=may_add_groups())
    state = ScriptState(attached, settings)
    return Stage(state, Split(attached, Replica(attached, settings, None)), LoneTrainer(state), settings, check)


def _attach_to_trainer(process: _Process, objects: Sequence[Any], ranks: int | None, check: bool) -> Job:
    """Only the first call prepares a stage. For any other, the order of the script's loops has yet to show which stage it is for."""
    resume_full_collections()
    settings = dataclasses.replace(process.settings, ranks=ranks)
    if process.job is not None:
        _check_may_train_again(settings)
        stage = _lone_stage(objects, settings, check)
        stage = dataclasses.replace(stage, trainer=IdleTrainer(stage.state, process.files.output_dir))
    else:
        stage = _open_stage(process, objects, settings, check)
    if verify.FOLDER_VARIABLE in os.environ:
        from ..verify.observer import observed_job

        job = observed_job(os.environ[verify.FOLDER_VARIABLE], stage, is_first=process.job is None)
    else:
        job = Job(stage)

    def open_stage(_has_trained: bool) -> Stage | None:
        opened = None
        if process.stages > 0 or job is not process.job:
            _leave_stage(process)
            process.job = job
            opened = _open_stage(process, objects, dataclasses.replace(process.settings, ranks=ranks), check)
            # A job is part of a cycle of references, and the previous one may hold a whole model.
            gc.unfreeze()
            gc.collect()
        process.stages += 1
        return opened

    job.open_stage = open_stage
    process.job = process.job or job
    return job


def _check_may_train_again(settings: Settings) -> None:
    if settings.split is not None or settings.volatile or settings.mode != "train":
        raise UsageError(
            "the script trains several times, which needs mesh train with a synchronous strategy, and without --shard and --pipeline; "
            "otherwise run each stage as a job of its own"
        )


def _leave_stage(process: _Process) -> None:
    assert process.job is not None
    process.job.check_not_training()
    _check_may_train_again(process.settings)
    if process.stages > 0 and verify.FOLDER_VARIABLE in os.environ:
        from ..verify.observer import end_before_later_stage

        end_before_later_stage(os.environ[verify.FOLDER_VARIABLE], process.job)
    if process.stages == process.settings.stage:
        assert isinstance(process.trainer, MeshTrainer)
        process.trainer.leave_stage()
        process.settings = from_message(Settings, process.requests.opening.message)
        forget_arenas()


def _open_stage(process: _Process, objects: Sequence[Any], settings: Settings, check: bool) -> Stage:
    number = process.stages + 1
    if number < settings.stage:
        _check_may_train_again(settings)
        settings = dataclasses.replace(settings, stage=number)
        split = process.split = _open_split(process, objects, settings)
        state = ScriptState(split.attached, settings)
        process.trainer = PastTrainer(state, split, process.files, number)
        return Stage(state, split, process.trainer, settings, checks_loss=False)
    # Only the check needs these, and the parameters are still whole now.
    frozen_values = script_fingerprints(objects) if settings.findings is None else None
    split = process.split = _open_split(process, objects, settings)
    split.attached.frozen_values = frozen_values
    attached = split.attached
    if settings.device == "cuda":
        check_gpu_is_used(attached.is_on_gpu)
    if split.peers is not None:
        check_storable(attached.model, shares_extra_state=True)
    if split.peers is not None and attached.scales_loss and settings.has_local_steps:
        # A replacement copies the scaler of another replica, whose scale may differ from that of its own peers.
        raise UsageError("a split model cannot take local steps with a GradScaler; use bfloat16, or --strategy allreduce")
    summary = [recompute_activations(attached.model)] if settings.recompute else []
    state = ScriptState(attached, settings)
    if settings.mode == "check":
        from .trainers.planning_trainer import PlanningTrainer

        process.trainer = PlanningTrainer(state, split, process.requests, settings, summary)
    else:
        kind: type[MeshTrainer] = AsynchronousTrainer if settings.volatile else MeshTrainer
        if settings.has_local_steps and not settings.volatile and split.peers is None:
            kind = LocalStepsTrainer
        process.trainer = kind(state, split, process.requests, settings, summary, process.files)
        process.trainer.code = process.code
    return Stage(state, split, process.trainer, settings, checks_loss=check and settings.mode == "train")


def _open_split(process: _Process, objects: Sequence[Any], settings: Settings) -> Split:
    channel = process.requests.channel
    if settings.split is None or process.moves is None:
        attached = Attached(objects, adds_groups=not settings.volatile and may_add_groups())
        return Split(attached, Replica(attached, settings, channel))
    if settings.part is not None and settings.part["index"] == 0:
        report_aliases(objects)
    # Each of these modules takes a second to import.
    if settings.split["split"] == "pipeline":
        from .splits.pipeline import PipelineSplit

        return PipelineSplit(objects, settings, channel, process.moves)
    from .splits.sharded import ShardedSplit

    return ShardedSplit(objects, settings, channel, process.moves)


def prepare(settings: Settings) -> Prepared:
    """Does all that must precede a script's imports. training/engines/pytorch/launch.ts lists the settings that a spare has for this."""
    patch_libraries()
    adapt_frameworks(lambda: cast(_Process, _current()).unchanged)
    imports = Imports()
    sys.meta_path.append(imports)
    torch.set_num_threads(settings.threads)
    if settings.deterministic:
        torch.use_deterministic_algorithms(True)
    forbid_process_groups()
    if settings.device == "cuda":
        keep_gpu_selection()
    note_gpu_selection()
    order_processes_with(one_at_a_time)
    share_runs(cast(Runs, _CurrentRuns()))
    report_sigterm(lambda: setattr(_current(), "is_terminated", True))
    silence_argument_errors()
    postpone_full_collections()
    # A script that sets no seed must still build the same model on all trainers. A GPU gets its seed when it is first used.
    seed_generators(settings.seed, cuda=True)
    return Prepared(imports, frozenset(sys.modules))


def run_script(channel: Channel, received: list[Message], adapters: Adapters, prepared: Prepared | None = None) -> NoReturn:
    """Runs the script of the request `open`, and answers the trainer's requests until the process ends."""
    global _process
    requests = Requests(channel, received)
    settings = from_message(Settings, received[0])
    prepared = prepared or prepare(settings)
    if settings.drawn_seed is not None:
        seed_generators(settings.drawn_seed, cuda=True)
        for _ in range(prepared.drawn_words):
            random.getrandbits(32)
    if settings.journal is not None:
        channel.notify("leadingImports", LeadingImports(imports=prepared.leading_imports(settings), cores=sorted(os.sched_getaffinity(0))))
    address_program(settings.file, settings.source, settings.script_args)
    address_strategy(accepts_ranks=not (settings.volatile or settings.has_local_steps))
    # Local and asynchronous steps never give the result of plain Python, and `mesh verify` is there to find differences.
    is_accepted = settings.accept_differences or settings.volatile or settings.has_local_steps or verify.FOLDER_VARIABLE in os.environ
    if settings.mode != "check":
        differences.enter_job(requests.agree, stops=not is_accepted)
    files = ScriptFiles(settings) if settings.journal is None else WatchedFiles(requests, settings, settings.journal)
    unchanged = UnchangedScript(settings, adapters, requests.fail_forever)
    code = CodeCheck(prepared.imports, agree, lambda differences: channel.notify("otherCode", differences))
    _process = process = _Process(requests, settings, files, unchanged, TrackedRuns(files.output_dir, agree), code)
    try:
        _run(process, prepared.project)
        if isinstance(process.trainer, PastTrainer):
            raise UsageError(f"{settings.file} ended before stage {settings.stage}, which its run has reached; it must not skip a stage")
        if not isinstance(process.trainer, MeshTrainer):
            otherwise = f"check its arguments, or use {other_commands()}"
            advice = otherwise if process.job is None else "loop over job.epochs() and job.steps()"
            missing = "calling gradmesh.attach() or an adapted Trainer" if process.job is None else "taking a step"
            problem = worded(f"{missing}; {advice}", f"a training step of its Trainer; {otherwise}")
            raise UsageError(f"{process.settings.file} ended without {problem}")
        assert process.job is not None
        process.job.end_loops()
        end_script()
        process.trainer.finish()
    except BaseException as error:
        if isinstance(requests.pending, Settle):
            _end_stopped_script(requests, error)
        files.check_start(has_failed=True)
        unchanged.check_children()
        code.explain(error, may_ask=requests.is_untouched)
        failure = _recover(process, error)
        undone = _undo_pass(process, failure)
        # A trainer that has lost its replica is restarted, so its script has not ended.
        has_ended = not isinstance(failure, PeerLostError)
        if has_ended and undone is None and isinstance(requests.pending, Export):
            end_script()
        elif has_ended:
            run_exit_handlers()
        if undone is not None and isinstance(process.trainer, MeshTrainer):
            process.trainer.fail_pass(failure, undone)
        requests.fail_forever(failure)


def _end_stopped_script(requests: Requests, error: BaseException) -> NoReturn:
    if isinstance(error, Exception):
        logger.warning(f"the script raised {type(error).__name__} while it was stopping: {error}")
    end_script()
    requests.reply(SettleReply(hasEnded=True))
    requests.fail_forever(PeerLostError())


def _undo_pass(process: _Process, error: BaseException) -> UndonePass | None:
    """Gives the trainer the state before the inner loop that has failed. An error anywhere else may have left half an update."""
    if process.job is None or not isinstance(process.trainer, MeshTrainer) or process.settings.split is not None or is_device_faulty(error):
        return None
    try:
        undone = process.job.runner.undo_pass()
        if undone is not None:
            process.trainer.store_state()
    except Exception as cause:
        logger.warning("this trainer's state cannot be read after its error: %s", str(cause).partition("\n")[0])
        return None
    return undone


def _recover(process: _Process, error: BaseException) -> BaseException:
    """Restarts a script that has failed only in the check of its loss. Otherwise it returns the error to report."""
    if process.job is None or process.split is None:
        return error
    error = process.split.explain(error)
    if not isinstance(error, Exception) or isinstance(error, UsageError | IneligibleNodeError):
        return error
    cause = " ".join(f"{type(error).__name__}: {error}".split())[:200]
    if isinstance(process.trainer, PastTrainer) and process.stages > 0:
        return UsageError(
            f"this trainer skips the epochs of stage {process.stages}, which the job has finished, and the script then fails with {cause}; "
            "keep what the code after a stage needs in an attached object"
        )
    if not (isinstance(process.trainer, MeshTrainer) and process.job.runner.give_up_check(cause)):
        return error
    if process.split.peers is not None:
        # The other parts are in the middle of the trial, so the whole replica has to start again.
        return PeerLostError()
    process.trainer.restart_from_here("it has failed in the check of its loss")


def _run(process: _Process, absent: AbsentProject | None) -> None:
    settings = process.settings
    if settings.split is not None:
        process.moves = DeferredMoves()
        building.defers_in_script = True
        _silence_other_parts(settings.part)
    try:
        run_as_main(settings.source, settings.file, settings.script_args, absent)
    except SystemExit as ending:
        if process.is_terminated:
            # The script has neither finished nor failed, so the job goes on as after the loss of any trainer.
            signal.raise_signal(signal.SIGKILL)
        if isinstance(ending.code, str) and ending.code:
            raise UsageError(f"{settings.file}: {ending.code}") from None
        if ending.code not in (None, 0):
            # Hydra exits while it handles the script's error, which says more than the exit code.
            raise (ending.__context__ or ending) from None


def run_as_main(project: str, script: str, arguments: list[str], absent: AbsentProject | None = None) -> None:
    """Runs a file of the project, the module `-m NAME` or the installed command `-x NAME`, as `python` would."""
    path = find_command(script.removeprefix("-x ")) if script.startswith("-x ") else os.path.join(project, script)
    if absent is None:
        add_script_folders(project, path)
    else:
        absent.appear(arguments)
    sys.argv = [path, *arguments]
    if not script.startswith("-m "):
        run_main_file(path)
        return
    name = script.removeprefix("-m ")
    for package in itertools.accumulate(name.split("."), "{}.{}".format):
        if importlib.util.find_spec(package) is None:
            raise UsageError(f"there is no module named '{package}' in the project or in {sys.executable}; check the name, or install it")
    run_main_module(path, name)


def _silence_other_parts(part: PartSpec | None) -> None:
    """All parts of a replica print the same lines, but only the last stage knows the losses. Errors and warnings still appear."""
    if part is not None and part["index"] != (part["count"] - 1 if part["split"] == "pipeline" else 0):
        silence()
