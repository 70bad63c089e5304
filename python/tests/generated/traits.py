"""Reads the traits that scripts are composed of. README.md describes their format."""

import re
import textwrap
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True)
class Trait:
    """One thing that a script does.

    Attributes:
        code: The code for each slot of the script.
        excludes: The tags of the traits and schedules that it cannot be combined with.
        cause: A pattern for the warning or error that is true of it, if a job may have another result than stock PyTorch.
        split_causes: Such patterns that are true only under `shard` or `pipeline`.
    """

    name: str
    group: str
    code: dict[str, str]
    tags: set[str] = field(default_factory=set)
    excludes: set[str] = field(default_factory=set)
    cause: str | None = None
    split_causes: dict[str, str] = field(default_factory=dict)


def _read(path: Path) -> list[Trait]:
    traits = []
    for name, body in re.findall(r"^\[(.+)\]\n((?:.+\n)+)", path.read_text("utf-8"), re.MULTILINE):
        entries = re.findall(r"^(\w+):(.*\n(?: .*\n)*)", body, re.MULTILINE)
        fields = {key: textwrap.dedent(text).strip() for key, text in entries}
        tags, excludes = (set(fields.pop(key, "").split()) for key in ("tags", "excludes"))
        cause = fields.pop("cause", None)
        split_causes = {split: fields.pop(split) for split in ("shard", "pipeline") if split in fields}
        traits.append(Trait(name, path.stem, fields, tags, excludes, cause, split_causes))
    return traits


TRAITS = {trait.name: trait for path in sorted(Path(__file__).with_name("catalog").glob("*.txt")) for trait in _read(path)}
