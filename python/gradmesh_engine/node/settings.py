"""What a node tells its Python process about the job. It is part of the schema; see protocol.py."""

import functools
import json
import os
from dataclasses import dataclass, field
from typing import Any, Literal, NotRequired, TypedDict

from .protocol import BatchSpec, Message


class SplitSpec(TypedDict):
    split: Literal["shard", "pipeline"]
    count: int


class PartSpec(SplitSpec):
    index: int


class JobPlan(TypedDict, total=False):
    """What the check knows about the job. See `plan` in training/engines/engine.ts."""

    epochs: int
    steps: int
    stepSamples: int
    count: int
    batch: BatchSpec
    maxParameters: int
    stageMemory: list[int]
    scaled: str


class OptimizerSpec(TypedDict, total=False):
    name: str
    form: str
    momentum: float
    nesterov: bool
    beta1: float
    beta2: float
    epsilon: float
    weightDecay: float
    l1: float
    clipNorm: float


class WeightsFile(TypedDict):
    path: str
    # Its name in messages.
    label: str
    strict: bool
    prefix: NotRequired[str]


class Resumed(TypedDict):
    """The id of a job that resumes a script, and the stage and the hyperparameters in its checkpoint's manifest."""

    job: str
    stage: int
    hyperparameters: NotRequired[dict[str, str]]


@dataclass(frozen=True)
class Settings:
    """The fields of the request `open`. Most are options of the job. The defaults are those of a script under plain Python."""

    # The folder of the project, the script in it, and the script's arguments. The script of a module is `-m NAME`.
    source: str = ""
    file: str = ""
    script_args: list[str] = field(default_factory=list)
    # Whether the script does not import gradmesh, so that the trainer adapts its framework.
    adapts: bool = False
    # The trainer's `job.output_dir`, and the file in which the script notes what it writes.
    output_dir: str | None = None
    journal: str | None = None
    # With `check`, the submitting node tries a model's file, or looks where a script's pipeline can be cut.
    mode: Literal["train", "check", "simulate", "infer"] = "train"
    threads: int = 1
    deterministic: bool = False
    recompute: bool = False
    seed: int = 1
    # Whether the script's own seed and generators count instead.
    own_seed: bool = True
    # The seed with which such a script starts.
    drawn_seed: int | None = None
    # The GPUs that a script would find under plain Python.
    local_gpus: int = 1
    ranks: int | None = None
    local_batch_norm: bool = False
    keep_padding: bool = False
    accept_differences: bool = False
    # The job's limit of steps, and the number of steps between two reports.
    steps: int | None = None
    log_every: int = 1
    # Whether the check of the loss also times its trials, for the verdict on the job's speed.
    times_trials: bool = False
    # The values of `--keep-best` and `--early-stop`.
    keep_best: str | None = None
    early_stop: int | None = None
    # Whether the job is asynchronous, and whether it averages its replicas only every few steps.
    volatile: bool = False
    has_local_steps: bool = False
    # The value of `--worker`.
    worker: Literal["trainer", "node"] = "trainer"
    # Whether the strategy applies the gradients with a rule of its own, instead of the script's optimizers.
    sends_gradients: bool = False
    buckets: int = 1
    min_bucket_floats: int = 1
    # The format in which an earlier release has begun the run. See script/state/earlier_state.py.
    earlier_format: int | None = None
    # Which of the script's loops over epochs the job is in, and the job's steps before that.
    stage: int = 1
    first_step: int = 0
    resumed: Resumed | None = None
    new_hyperparameters: bool = False
    skip_model: bool = False
    # What the check of the script has found, as JSON. It is None for a trainer that has to make the check.
    findings: str | None = None
    split: SplitSpec | None = None
    part: PartSpec | None = None
    cuts: list[str] = field(default_factory=list)
    plan: JobPlan = field(default_factory=lambda: JobPlan())

    # The remaining fields do not concern a script. This one names the function that returns the module.
    builder: str = "build"
    # Without it, the module computes in the trainer's own memory.
    device: str | None = None
    precision: str = "fp32"
    weights: WeightsFile | None = None
    freeze: list[str] = field(default_factory=list)
    sync_batch_norm: bool = False
    loss: str | None = None
    ignore_label: int | None = None
    label_smoothing: float = 0
    lr: float = 0
    optimizer: OptimizerSpec = field(default_factory=lambda: OptimizerSpec())
    # Whether model_file/optimizers.py implements that optimizer.
    device_rule: bool = False
    # Whether only this trainer's own steps change the optimizer's state, although the job is asynchronous.
    local_updates: bool = False
    # Whether the file's dataset has the samples. Otherwise the node's data has these inputs, of which a single one may hold token ids.
    own_data: bool = False
    inputs: list[str] = field(default_factory=list)
    may_be_tokens: bool = False
    is_keras: bool = False
    # What the job takes from a Keras model's `compile` call, and whether the strategy has an update rule of its own.
    compiled: list[str] = field(default_factory=list)
    own_rules: bool = False

    # For inference with a script's model: what model/architecture.py has stored with the weights.
    architecture: dict[str, Any] | None = None
    # For inference: the device keeps only one of this many shares of the weights, or as much as fits.
    parts: int | Literal["auto"] | None = None
    free_bytes: int = 0
    # Whether only the shapes of the results matter.
    is_trial: bool = False

    @property
    def is_split(self) -> bool:
        return self.split is not None or self.parts is not None

    @property
    def scratch(self) -> str:
        """A folder for temporary files."""
        return os.path.dirname(self.journal or self.source)

    @functools.cached_property
    def found(self) -> Message:
        found: Message = json.loads(self.findings or "{}")
        return found
