"""Writes generated scripts as projects for real nodes, for test/interop/short/generated.test.ts.

Usage: python -m generated.projects FOLDER COUNT. For each script, it prints a project's folder, waits for a line that says that the job
has ended, and prints the first difference from stock PyTorch, or `right`.
"""

import itertools
import sys
from pathlib import Path

from .cases import Case, draw
from .results import first_difference
from .runner import run_here
from .source import write_script
from .traits import Trait

# The job stops if it loses code under `job.is_main` above the inner loop.
_KILL = """\
if step.number == 2 and job.trainer.is_main and not os.path.exists({marker!r}):
    os.mkdir({marker!r})
    os.kill(os.getpid(), 9)"""


def must_be_right(case: Case) -> bool:
    """The draws of all trainers are in one file only if they share a folder."""
    return "half" not in case.tags and not any(trait.cause or "draw" in trait.code for trait in case.traits)


def main(folder: Path, count: int) -> None:
    for case in itertools.islice(filter(must_be_right, map(draw, itertools.count())), count):
        stock, project, marker = (folder / f"{name}-{case.shape.seed}" for name in ("stock", "project", "killed"))
        error = run_here(case.script(is_port=False), stock)
        assert error is None, error
        # The files that the main trainer has written between two steps may be lost with it.
        kills = "job.is_main" not in case.script(is_port=True)
        kill = Trait("kill", "loops", {"step_start": _KILL.format(marker=str(marker))} if kills else {})
        project.mkdir()
        (project / "train.py").write_text(write_script([*case.traits, kill], case.shape, is_port=True))
        print(project, flush=True)
        input()
        assert marker.exists() == kills
        print(first_difference(stock, project, ignored=r"^train\.py|^\.") or "right", flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
