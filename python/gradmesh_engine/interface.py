"""What the adapter of a framework may use of the engine. docs/internals/adapters.md explains it."""

from .data.batches import tensors_in
from .data.generators import is_generator, set_state, state_of
from .data.iterated_loader import IteratedLoader, copy_rows, count_rows, reads_chosen_samples
from .data.reader import data_loader_in
from .data.weighting import IGNORED
from .differences import report_difference
from .errors import AbortedError, UsageError, logger
from .files.siblings import private_folders
from .files.writes import writes_of_thread
from .model.buffers import preserving_buffers
from .model.pretrained import is_processor
from .node.channel import bytes_of
from .node.program import generator_states
from .script.checks.log_rules import LoggedPart
from .script.checks.range_arguments import refusing_range
from .script.evaluation import MAX_SHARED_FLOATS, Batches, Evaluators
from .script.job import Job, positive
from .script.loaders.randomness import showing_script_seed
from .script.loaders.samples import StepLayout
from .script.main import agree, implied_ranks, is_on_trainer, job_settings, one_at_a_time, project_folders, requested_ranks, tracked_runs
from .script.main_writes import MainWrites
from .script.objects.attached import FrameworkState
from .script.objects.packing import PackedState
from .script.process.launchers import run_command
from .script.step import Computation, Step
from .script.step_logs import StepLogs
from .script.trainers.logged import numbers_in
from .script.variables.clocks import is_time_of_process
from .waits import script_clock
from .wording import other_commands, ranks_flag

__all__ = [
    "IGNORED",
    "MAX_SHARED_FLOATS",
    "AbortedError",
    "Batches",
    "Computation",
    "Evaluators",
    "FrameworkState",
    "IteratedLoader",
    "Job",
    "LoggedPart",
    "MainWrites",
    "PackedState",
    "Step",
    "StepLayout",
    "StepLogs",
    "UsageError",
    "agree",
    "bytes_of",
    "copy_rows",
    "count_rows",
    "data_loader_in",
    "generator_states",
    "implied_ranks",
    "is_generator",
    "is_on_trainer",
    "is_processor",
    "is_time_of_process",
    "job_settings",
    "logger",
    "numbers_in",
    "one_at_a_time",
    "other_commands",
    "positive",
    "preserving_buffers",
    "private_folders",
    "project_folders",
    "ranks_flag",
    "reads_chosen_samples",
    "refusing_range",
    "report_difference",
    "requested_ranks",
    "run_command",
    "script_clock",
    "set_state",
    "showing_script_seed",
    "state_of",
    "tensors_in",
    "tracked_runs",
    "writes_of_thread",
]
