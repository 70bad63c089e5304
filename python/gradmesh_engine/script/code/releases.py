"""Under `mesh run`, ends a rank on another machine that would compute with other versions of packages than the user's."""

import contextlib
import json
import os
import sys

from ...compat.ranks import before_first_backward
from ...files.audit import own_work
from .imports import Imports, as_released, computing_code, describe_differences

REMEDY = "run mesh allow requirements on that node and pass --requirements auto, or pass --accept-differences"


def submitted_releases(path: str) -> dict[str, str]:
    """Reads the list of jobs/python/environment.ts. The project's own packages have travelled with it."""
    with open(path, "rb") as file:
        listed = json.load(file)
    return {name: version for name, version in listed["values"].items() if name not in listed.get("ofProject", ())}


def compare_at_start(packages: str, report: str) -> None:
    """`packages` is the path of that list. `report` is the file in which training/torchrun/worker/attempt.ts looks for the reason."""

    def check() -> None:
        with own_work():
            own = computing_code(Imports().fingerprints())
            other = describe_differences(own, as_released(own, submitted_releases(packages)))
            if not other:
                return
            reason = f"the script computes with other packages than yours: {other}; {REMEDY}"
            with contextlib.suppress(OSError):
                with open(f"{report}.part", "w") as file:
                    file.write(reason)
                os.rename(f"{report}.part", report)
            # The script must not go on to save a model in a `finally` block.
            print(f"gradmesh: {reason}", file=sys.stderr, flush=True)
            os._exit(2)

    before_first_backward(check)
