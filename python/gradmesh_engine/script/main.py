"""Runs a script as `python` would, and gives it its job."""

import dataclasses
import os
import runpy
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

import torch

from .. import verify
from ..compat.interpreter import run_exit_handlers, silence_argument_errors
from ..compat.torch import forbid_process_groups
from ..compat.versions import PYTORCH
from ..errors import IneligibleNodeError, PeerLostError, UsageError, logger
from ..model.blocks import recompute_activations
from ..model.frozen import script_fingerprints
from ..model.state_dict import check_storable
from ..node.channel import Channel
from ..node.program import seed_generators
from ..node.protocol import Message, from_message
from ..node.settings import PartSpec, Settings
from ..parts import building
from .asynchronous_trainer import AsynchronousTrainer
from .attached import Attached
from .files import ScriptFiles
from .job import Job, positive
from .mesh_trainer import MeshTrainer
from .output import silence
from .placement import DeferredMoves
from .replica import Replica
from .requests import Requests
from .split import Split
from .state import ScriptState
from .trainer import LoneTrainer, Trainer

# Under plain Python, this variable stands for `--ranks`.
RANKS_VARIABLE = "GRADMESH_RANKS"


@dataclass
class _Process:
    """The process of a trainer. The last three fields are set by `attach`."""

    requests: Requests
    settings: Settings
    files: ScriptFiles
    moves: DeferredMoves | None = None
    job: Job | None = None
    split: Split | None = None
    trainer: Trainer | None = None


_process: _Process | None = None
# Whether this process is the engine of a model's file. The engine's entry point sets it.
is_loading_model_file = False


def is_on_trainer() -> bool:
    """Whether `mesh train` runs the script."""
    return _process is not None


def project_folders() -> list[str]:
    """Returns the working directory and the copy of the project, which each trainer has in a place of its own."""
    return [os.getcwd(), *([] if _process is None else [os.path.realpath(_process.settings.source)])]


def requested_ranks() -> int | None:
    """Returns the number of ranks that the job's flag or the environment asks for."""
    if _process is not None and _process.settings.ranks is not None:
        return _process.settings.ranks
    text = os.environ.get(RANKS_VARIABLE, "")
    if text and not (text.isascii() and text.isdigit() and int(text) > 0):
        raise UsageError(f"{RANKS_VARIABLE} must be a whole number of at least 1, not {text!r}")
    return int(text) if text else None


def attach(objects: Sequence[Any], ranks: int | None = None, check: bool = True) -> Job:
    ranks = requested_ranks() or (None if ranks is None else positive("ranks", ranks))
    if _process is not None:
        return _attach_to_trainer(_process, objects, dataclasses.replace(_process.settings, ranks=ranks), check)
    if is_loading_model_file:
        raise UsageError("a file that calls gradmesh.attach() is a script; pass it as mesh train SCRIPT.py, without --model")
    for warning in PYTORCH.warnings(torch.__version__):
        logger.warning(warning)
    settings, attached = Settings(ranks=ranks), Attached(objects)
    state = ScriptState(attached, settings)
    return Job(state, Split(attached, Replica(attached, settings, None)), LoneTrainer(state), settings, check)


def _attach_to_trainer(process: _Process, objects: Sequence[Any], settings: Settings, check: bool) -> Job:
    if process.job is not None:
        raise UsageError("attach() is called twice; pass all objects to one call")
    # Only the check needs these, and the parameters are still whole now.
    frozen_values = script_fingerprints(objects) if settings.findings is None else None
    split = process.split = _open_split(process, objects, settings)
    split.attached.frozen_values = frozen_values
    attached = split.attached
    check_storable(attached.model)
    if split.peers is not None and attached.scales_loss and settings.has_local_steps:
        # A replacement copies the scaler of another replica, whose scale may differ from that of its own peers.
        raise UsageError("a split model cannot take local steps with a GradScaler; use bfloat16, or --strategy allreduce")
    summary = [recompute_activations(attached.model)] if settings.recompute else []
    state = ScriptState(attached, settings)
    if settings.mode == "check":
        from .staged import PlanningTrainer

        process.trainer = PlanningTrainer(state, split, process.requests, settings, summary)
    else:
        kind = AsynchronousTrainer if settings.volatile else MeshTrainer
        process.trainer = kind(state, split, process.requests, settings, summary, process.files)
    # Trainers of release 0.3.0 would weight their micro-batches as before.
    checks_loss = check and settings.mode == "train" and settings.fixed_sizes is None
    if verify.FOLDER_VARIABLE in os.environ:
        from ..verify.observer import ObservedJob

        process.job = ObservedJob(os.environ[verify.FOLDER_VARIABLE], state, split, process.trainer, settings, checks_loss)
    else:
        process.job = Job(state, split, process.trainer, settings, checks_loss)
    return process.job


def _open_split(process: _Process, objects: Sequence[Any], settings: Settings) -> Split:
    channel = process.requests.channel
    if settings.split is None or process.moves is None:
        attached = Attached(objects, places_frozen=settings.script_format > 1)
        return Split(attached, Replica(attached, settings, channel))
    # Each of these modules takes a second to import.
    if settings.split["split"] == "pipeline":
        from .staged import StagedSplit

        return StagedSplit(objects, settings, channel, process.moves)
    from .sharded import ShardedSplit

    return ShardedSplit(objects, settings, channel, process.moves)


def run_script(channel: Channel, received: list[Message]) -> NoReturn:
    """Runs the script of the request `open`, and answers the trainer's requests until the process ends."""
    global _process
    requests = Requests(channel, received)
    settings = from_message(Settings, received[0])
    _process = process = _Process(requests, settings, ScriptFiles(channel, settings))
    try:
        _run(process)
        if not isinstance(process.trainer, MeshTrainer):
            advice = "add that, or run the script with mesh run" if process.job is None else "loop over job.epochs() and job.steps()"
            missing = "calling gradmesh.attach()" if process.job is None else "taking a step"
            raise UsageError(f"{process.settings.file} ended without {missing}; {advice}")
        assert process.job is not None
        process.job.end_loops()
        run_exit_handlers()
        process.trainer.finish()
    except BaseException as error:
        failure = _recover(process, error)
        # A trainer that has lost its replica is restarted, so its script has not ended.
        if not isinstance(failure, PeerLostError):
            run_exit_handlers()
        requests.fail_forever(failure)


def _recover(process: _Process, error: BaseException) -> BaseException:
    """Restarts a script that has failed only in the check of its loss. Otherwise it returns the error to report."""
    if process.job is None or process.split is None:
        return error
    error = process.split.explain(error)
    if not isinstance(error, Exception) or isinstance(error, UsageError | IneligibleNodeError):
        return error
    cause = " ".join(f"{type(error).__name__}: {error}".split())[:200]
    if not (isinstance(process.trainer, MeshTrainer) and process.job.runner.give_up_check(cause)):
        return error
    if process.split.peers is not None:
        # The other parts are in the middle of the trial, so the whole replica has to start again.
        return PeerLostError()
    process.trainer.restart_from_here("it has failed in the check of its loss")


def _run(process: _Process) -> None:
    settings = process.settings
    torch.set_num_threads(settings.threads)
    if settings.deterministic:
        torch.use_deterministic_algorithms(True)
    forbid_process_groups()
    if settings.split is not None:
        process.moves = DeferredMoves()
        building.defers_in_script = True
        _silence_other_parts(settings.part)
    path = os.path.join(settings.source, settings.file)
    sys.path[:0] = dict.fromkeys([os.path.dirname(path), settings.source])
    sys.argv = [path, *settings.script_args]
    silence_argument_errors()
    # A script that sets no seed must still build the same model on all trainers. A GPU gets its seed when it is first used.
    seed_generators(settings.seed, cuda=True)
    try:
        runpy.run_path(path, run_name="__main__")
    except SystemExit as ending:
        if isinstance(ending.code, str) and ending.code:
            raise UsageError(f"{settings.file}: {ending.code}") from None
        if ending.code not in (None, 0):
            # Hydra exits while it handles the script's error, which says more than the exit code.
            raise (ending.__context__ or ending) from None


def _silence_other_parts(part: PartSpec | None) -> None:
    """All parts of a replica print the same lines, but only the last stage knows the losses. Errors and warnings still appear."""
    if part is not None and part["index"] != (part["count"] - 1 if part["split"] == "pipeline" else 0):
        silence()
