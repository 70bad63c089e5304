"""What the submitting node has found out about a job's module. Every trainer gets the same findings, and the model is saved with them."""

import json
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from ..data.weighting import Denominator
from ..errors import UsageError
from ..node.protocol import ModuleArgument

_VERSION = 1
_METADATA_KEY = "gradmesh.findings"


@dataclass
class Findings:
    # Whether `forward` takes the labels through **kwargs, and then returns its loss.
    passes_labels: bool = False
    # Whether the built-in cross-entropy compares each position with the next label.
    shifts_labels: bool = False
    # It is None if the loss is a built-in one, or if `Objective` needs no help to weight it.
    denominator: Denominator | None = None
    # Whether the loss is a sum over the batch, so that its gradient must not be divided.
    is_sum: bool = False
    # The frozen parameters that the module changes itself.
    updated: list[str] = field(default_factory=list)
    # What the module gets from the file's own dataset, as arguments.py describes it.
    arguments: list[ModuleArgument] | None = None
    # How many steps the job is expected to take, and in how many epochs.
    steps: int = 1
    epochs: int = 1
    # Where the module is cut for --pipeline, as parts/cuts.py describes it.
    stages: dict[str, Any] | None = None

    def encode(self) -> str:
        return json.dumps({"version": _VERSION, **asdict(self)})

    def as_metadata(self) -> dict[str, str]:
        return {_METADATA_KEY: replace(self, stages=None).encode()}


def decode_findings(text: str | None) -> Findings | None:
    """A model of release 0.2.0 has no findings."""
    if text is None:
        return None
    fields = json.loads(text)
    if fields.pop("version") != _VERSION:
        raise UsageError("the model was prepared by a newer release of gradmesh; upgrade this one")
    denominator = fields.pop("denominator")
    return Findings(**fields, denominator=denominator and Denominator(**denominator))


def findings_in(metadata: dict[str, str]) -> Findings | None:
    return decode_findings(metadata.get(_METADATA_KEY))
