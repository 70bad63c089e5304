"""The versions of the libraries whose private names gradmesh uses. The tests check each such name on the oldest and the newest of them."""

import re
from dataclasses import dataclass


@dataclass(frozen=True)
class TestedVersions:
    """A range of minor versions of a library."""

    library: str
    oldest: tuple[int, int]
    newest: tuple[int, int]

    def is_too_old(self, version: str) -> bool:
        return _minor_of(version) < self.oldest

    def warnings(self, version: str) -> list[str]:
        """Returns a warning if the installed version is not one of them. It advises none, because the program may pin its own."""
        if self.oldest <= _minor_of(version) <= self.newest:
            return []
        oldest, newest = (".".join(map(str, limit)) for limit in (self.oldest, self.newest))
        tested = newest if oldest == newest else f"{oldest} to {newest}"
        return [
            f"this release of gradmesh is tested with {self.library} {tested} and uses some of its private names, but this Python has "
            f"{version}; if the job fails inside gradmesh, that may be the cause"
        ]


def _minor_of(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2])


PYTORCH = TestedVersions("PyTorch", (2, 10), (2, 16))
TRANSFORMERS = TestedVersions("transformers", (4, 57), (5, 27))
ACCELERATE = TestedVersions("Accelerate", (1, 10), (1, 16))
KERAS = TestedVersions("Keras", (3, 16), (3, 16))
LIGHTNING = TestedVersions("Lightning", (2, 4), (2, 6))
