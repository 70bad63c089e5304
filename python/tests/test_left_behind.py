"""A main trainer on another machine deletes the user's files that have not travelled, sees their series, or stops where it needs one."""

import base64
import hashlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import gradmesh_engine

FILES = ["out/train.log", "out/train.log.1", "out/study.db", "out/checkpoint-1/weights.bin", "out/gone.txt"]
FOLDERS = {"": ["out"], "out": [Path(path).parts[1] for path in FILES], "out/checkpoint-1": ["weights.bin"]}
START = """import glob, logging.handlers, os, pathlib, shutil, sqlite3
from gradmesh_engine.files.writes import Writes
writes = Writes("../../journal", ["."], [])
writes.install()
writes.earlier.end_start()
writes.earlier.left_behind.follow(is_main=True)
writes.earlier.left_behind.compare_from(1000)
"""
NEEDS = {
    "sqlite3.connect('out/study.db')": "out/study.db",
    "list(pathlib.Path('out').glob('*.db'))": "out/study.db",
    "os.rename('out/study.db', 'out/old.db')": "out/study.db",
    "open('out/train.log', 'a').close()\nopen('out/train.log')": "out/train.log",
    "logging.handlers.RotatingFileHandler('out/train.log', maxBytes=9)": "out/train.log",
    "open('out/train.log', 'w')\nlogging.handlers.RotatingFileHandler('out/train.log', backupCount=2).doRollover()": "out/train.log.1",
    "os.path.isdir('out/checkpoint-1')": "out/checkpoint-1",
    "glob.glob('out/checkpoint-*/*')": "out/checkpoint-1/weights.bin",
}
HARMLESS = [
    "open('out/train.log', 'a').close()",
    "open('out/study.db', 'w').close()\nos.remove('out/study.db')\nassert not os.path.exists('out/study.db')",
    "assert glob.glob('out/*.png') + glob.glob('out/*.txt') == []",
    "if not os.path.exists('out/checkpoint-1'):\n    os.makedirs('out/checkpoint-1')",
]


def run(folder, code, own_copy=None):
    """Returns the script's last error, and the paths that the job will delete in the user's project."""
    folder = folder.resolve()
    project, journal = folder / "work/root/project", folder / "work/journal"
    for made in (project / "out", folder / "model"):
        made.mkdir(parents=True)
    described = {path: {"bytes": 5, "isWhole": True, "digest": hashlib.sha256(b"right").hexdigest()[:16]} for path in FILES}
    described |= {path: {"entries": len(names), "names": names, "modified": 0} for path, names in FOLDERS.items()}
    paths = {base64.urlsafe_b64encode(hashlib.sha256(path.encode()).digest())[:12].decode(): own for path, own in described.items()}
    (folder / "model/left-behind.json").write_text(json.dumps({"isCompared": False, "paths": paths}))
    journal.write_text(f"gone 0 {project}/out/gone.txt\0borrowed 0 {project}/out/study.db\0")
    if own_copy is not None:
        (project / "out/study.db").write_text(own_copy)
        os.utime(project / "out/study.db", (1, 1))
    (project / "train.py").write_text(START + code)
    variables = {"PYTHONPATH": str(Path(gradmesh_engine.__file__).parents[1])}
    ended = subprocess.run([sys.executable, "train.py"], cwd=project, env=variables, capture_output=True, text=True, check=False)
    records = [record.split(" ", 2) for record in journal.read_text().split("\0")[:-1]]
    return ended.stderr, {path.removeprefix(f"{project}/") for kind, _, path in records if kind == "discarded"}


@pytest.mark.parametrize("code", NEEDS)
def test_a_script_that_needs_such_a_file_stops(tmp_path, code):
    assert f"pass --share {NEEDS[code]}," in run(tmp_path, code)[0]


@pytest.mark.parametrize("code", HARMLESS)
def test_a_script_whose_result_is_the_same_without_them_goes_on(tmp_path, code):
    assert run(tmp_path, code) == ("", set())


def test_a_script_finds_and_removes_an_old_checkpoint(tmp_path):
    code = "for old in glob.glob('out/checkpoint-*'):\n    shutil.rmtree(old)\nassert glob.glob('out/checkpoint-*') == []"
    assert run(tmp_path, code) == ("", {"out/checkpoint-1", "out/checkpoint-1/weights.bin"})


READ = "open('out/study.db').close()\n"
IN_WORKER = f"if os.fork() == 0:\n    try:\n        {READ}    finally:\n        os._exit(0)\nos.wait()\n"


@pytest.mark.parametrize("code", [READ, f"{IN_WORKER}writes.earlier.left_behind.stop_if_refused()"], ids=["itself", "in a worker"])
def test_a_script_that_reads_another_copy_stops(tmp_path, code):
    assert "uses out/study.db, of which this machine has another copy" in run(tmp_path / "other", code, "wrong")[0]
    assert run(tmp_path / "same", code, "right")[0] == ""


@pytest.mark.parametrize("change", ["open('out/study.db', 'w').close()\nos.utime('out/study.db', (1, 1))", "os.utime('out/study.db')"])
def test_a_file_that_has_changed_since_the_submission_is_not_compared(tmp_path, change):
    assert run(tmp_path, f"{change}\n{READ}", "wrong")[0] == ""
