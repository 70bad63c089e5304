"""Counts the false passes and the false alarms of `mesh verify --original`, on generated ports with and without a mistake.

Usage: python -m generated.verification [COUNT [FIRST]]
"""

import json
import random
import shutil
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from local_job import LocalJob

from gradmesh_engine.verify import FOLDER_VARIABLE, original

from .cases import draw
from .runner import Schedule, compare, run_in_fork
from .warm_up import warm_up

# Each replaces some text of a port.
MISTAKES = {
    "the arguments of range": ("job.epochs(EPOCHS", "job.epochs(1, EPOCHS + 1"),
    "one epoch less": ("job.epochs(EPOCHS", "job.epochs(EPOCHS - 1"),
    "a leftover division": ("loss.backward(", "(loss / 2).backward("),
    "another seed": ("torch.manual_seed(SEED)\nrandom", "torch.manual_seed(SEED)\ntorch.rand(1)\nrandom"),
    "a dropped batch": ("BATCH, **options)", "BATCH, **options | {'drop_last': True})"),
    "a late change of the loss": ("loss.backward(", "(loss * (1 + (epoch == EPOCHS - 1))).backward("),
    "a small late term": ("loss.backward(", "(loss + 0.01 * (epoch == EPOCHS - 1) * loss.square()).backward("),
    "no step of the scheduler": ("scheduler.step()", "pass"),
    "a change before saving": ('torch.save({"model"', 'next(model.parameters()).data.mul_(0.99); torch.save({"model"'),
    "another file": ('"result.pt"', '"other.pt"'),
}


def verify_port(
    stock: str, port: str, steps: int = 12, seconds: float = 600, project: Path | None = None, **settings: Any
) -> dict[str, Any]:
    """Returns the report of the comparison with the original, which it repeats as cli/verify/original.ts does.

    Each script gets a copy of the `project`.
    """
    plan = {"role": "port", "steps": steps, "trainers": 1, "seconds": seconds}
    report = _compare_once(stock, port, plan, project, settings)
    if report["microBatchSize"] is not None and report["difference"] is None:
        report = _compare_once(stock, port, plan | {"microBatchSize": report["microBatchSize"]}, project, settings)
    del report["microBatchSize"]
    return report


def _compare_once(stock: str, port: str, plan: dict[str, Any], project: Path | None, settings: dict[str, Any]) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as temporary, pytest.MonkeyPatch.context() as patch:
        folder = Path(temporary)
        (folder / "plan.json").write_text(json.dumps(plan))
        (folder / "original.py").write_text(stock)
        patch.setenv(FOLDER_VARIABLE, temporary)
        job = LocalJob(port, cwd=folder / "port", **settings)
        (folder / "port").mkdir()
        # A script finds its files beside itself, and in its working directory.
        for copy in (folder, folder / "stock", folder / "port", job.settings["source"]) if project else ():
            shutil.copytree(project, copy, ignore=shutil.ignore_patterns("train.py"), dirs_exist_ok=True)
        with job:
            job.finish()
        program = f"from {original.__name__} import *\nOriginalComparison(Path({temporary!r})).run('../original.py', [])"
        error = run_in_fork(program, folder / "stock")
        assert error is None, error
        return json.loads((folder / "original.json").read_text())


def judge(stock: str, port: str) -> tuple[str, Any]:
    """The reference is the comparison of the two runs' files. Only 4 steps are stored, so that the later ones are compared too."""
    outcome = compare(stock, port, Schedule(1), [""], ignored=r"draws\.txt")
    if outcome.kind in ("invalid", "refused"):
        return "not run", outcome.detail
    is_right = outcome.kind != "silent"
    report = verify_port(stock, port, steps=4)
    if report["difference"] is not None:
        return "false alarm" if is_right else "mistake found", report["difference"]
    left_out = report["notCompared"] or report["whole"]["unfinished"] or report["whole"]["parted"]
    if is_right:
        return "right port passed with a part left out" if left_out else "right port passed", left_out
    return "false pass", (outcome.detail, left_out)


def main(count: int = 100, first: int = 0) -> int:
    warm_up()
    counts: Counter[str] = Counter()
    for seed in range(first, first + count):
        case = draw(seed)
        stock, port = case.script(is_port=False), case.script(is_port=True)
        mistake = random.Random(seed).choice([name for name, (right, _) in MISTAKES.items() if right in port])
        for name, script in {"no mistake": port, mistake: port.replace(*MISTAKES[mistake])}.items():
            kind, detail = judge(stock, script)
            if kind == "false alarm" and script != port:
                kind = "change found that leaves the saved values as they were"
            counts[kind] += 1
            if kind not in ("right port passed", "mistake found", "not run"):
                print(f"{seed}, {name}: {kind}: {'+'.join(case.names)}\n  {detail}", flush=True)
    print(", ".join(f"{kind}: {number}" for kind, number in counts.most_common()))
    return int(counts["false pass"] + counts["false alarm"] > 0)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
