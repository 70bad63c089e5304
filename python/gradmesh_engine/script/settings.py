"""What a trainer tells its script about the job."""

import functools
import json
import os
from dataclasses import dataclass, field
from typing import Literal

from ..node.protocol import Message


@dataclass(frozen=True)
class Settings:
    """The fields of the request `open`, from actors/training/engines/pytorch/definition.ts. The defaults are those under plain Python."""

    # The folder of the project, the script in it, and the script's arguments.
    source: str = ""
    file: str = ""
    script_args: list[str] = field(default_factory=list)
    # The trainer's `job.output_dir`, and the file in which the script notes what it writes.
    output_dir: str | None = None
    journal: str | None = None
    # With `check`, the submitting node only looks where a pipeline can be cut.
    mode: Literal["train", "check"] = "train"
    threads: int = 1
    deterministic: bool = False
    recompute: bool = False
    seed: int = 1
    # Whether the script's own seed and generators count instead.
    own_seed: bool = True
    ranks: int | None = None
    # The job's limit of steps, and the number of steps between two reports.
    steps: int | None = None
    log_every: int = 1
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
    # It is 1 for a run that release 0.3.0 has started, whose checkpoints have no place for frozen parameters.
    script_format: int = 2
    # What the check of the script has found, as JSON. It is None for a trainer that has to make the check.
    findings: str | None = None
    split: Message | None = None
    part: Message | None = None
    cuts: list[str] = field(default_factory=list)
    plan: Message = field(default_factory=dict)

    @property
    def scratch(self) -> str:
        """A folder for temporary files."""
        return os.path.dirname(self.journal or self.source)

    @functools.cached_property
    def found(self) -> Message:
        found: Message = json.loads(self.findings or "{}")
        return found

    @property
    def fixed_sizes(self) -> dict[str, int] | None:
        """The sizes of the `optimizer` arena, if release 0.3.0 has submitted the job. Trainers of that release may take part in it."""
        if self.part is not None and "stageSizes" in self.found:
            return dict(self.found["stageSizes"][self.part["index"]])
        return self.found.get("sizes")
