"""What a script writes is noted in its journal, and its snapshots come when they are due."""

import json
import os
import subprocess
import sys
from pathlib import Path

from gradmesh_engine.files import writes

STARTUP = Path(writes.__file__).parents[1] / "startup"


def journal_of(code, folder, *arguments):
    """Runs code as `mesh run` does, and returns its output and the journal's records with paths relative to `folder`."""
    project, journal = folder / "project", folder / "journal"
    project.mkdir()
    journal.touch()
    variables = {
        "PYTHONPATH": os.pathsep.join([str(STARTUP), str(folder)]),
        "GRADMESH_WRITES": json.dumps({"journal": str(journal), "folders": [str(project)]}),
        "TMPDIR": str(project / "temporary"),
    }
    output = subprocess.check_output([sys.executable, "-c", code, *arguments], cwd=project, env=os.environ | variables, text=True)
    return output, {record.replace(f"{folder.resolve()}/", " ") for record in journal.read_text().split("\0")[:-1]}


def test_the_journal_has_what_python_and_native_code_write_in_the_project(tmp_path):
    code = """
import os, pickle, sys, tempfile
os.mkdir("temporary")
tempfile.mkstemp()
from safetensors.torch import save_file
import torch
os.makedirs("out.tmp")
os.rename("out.tmp", "out")
torch.save(1, f="out/a.pt")
save_file({}, "b.safetensors")
open("c.txt", "a").close()
open("c.txt").read()
for path in ["../relative", sys.argv[1] + "/named", sys.argv[1] + "-cache", os.devnull]:
    open(path, "w").close()
assert pickle.loads(pickle.dumps(torch.save)) is torch.save
assert torch.distributed.distributed_c10d._get_default_store
"""
    (tmp_path / "results").mkdir()
    _, records = journal_of(code, tmp_path, str(tmp_path / "results"))
    inside = {
        "d project/temporary",
        "d project/out.tmp",
        "t project/out",
        "f project/out/a.pt",
        "f project/b.safetensors",
        "f project/c.txt",
    }
    assert records == inside | {"o relative", "o results"}


def test_the_environment_keeps_its_own_sitecustomize(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("VALUE = 3\n")
    output, _ = journal_of("import sitecustomize; print(sitecustomize.VALUE)", tmp_path)
    assert output == "3\n"


def saved_steps(written, steps, step_seconds=0.01, save_seconds=0.2):
    """Returns the steps after which a script waits for a snapshot, given the paths that it writes in each. It appends to `log`."""
    now, saved = [0.0], []
    noted = writes.Writes(os.devnull, [], [])
    pace = writes.Pace(noted, lambda: now[0])

    def save():
        saved.append(step)
        now[0] += save_seconds

    for step in range(steps):
        now[0] += step_seconds
        noted.paths = set(written(step)) - {"log"}
        noted.has_appended = "log" in written(step)
        pace.after_step(save)
    return saved


def test_a_new_file_is_saved_at_once_but_not_one_that_every_step_rewrites():
    assert saved_steps(lambda step: ["status.json", *(["best.pt"] if step in (20, 40) else [])], 100) == [0, 20, 40]


def test_a_line_for_each_epoch_is_saved_at_once_and_a_busy_log_does_not_delay_a_checkpoint():
    assert saved_steps(lambda step: ["log"] if step % 30 == 29 else [], 100) == [29, 59, 89]
    assert {500, 510} <= set(saved_steps(lambda step: ["log", *(["best.pt"] if step in (500, 510) else [])], 600))


def test_large_checkpoints_are_always_saved_at_once():
    saved = saved_steps(lambda step: ["last.pt"] if step % 2 else [], 20, step_seconds=1, save_seconds=60)
    assert set(range(1, 20, 2)) <= set(saved)


def test_snapshots_take_little_of_the_time_of_a_script_that_writes_in_every_step():
    steps = 100_000
    for written in (lambda step: [], lambda step: ["log"], lambda step: [f"{step}.png"]):
        assert 0 < 0.2 * len(saved_steps(written, steps)) < 0.05 * 0.01 * steps
