"""The state of a job of `mesh python` agrees with the exit code of its script."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

WATCH = """
import atexit, json, sys
from gradmesh_engine.spread.host.ending import ExitWatch
watch = ExitWatch()
atexit.register(lambda: print(json.dumps(watch.ending())))
"""
INTERRUPTED = "stopped because its script was interrupted"
CASES = [
    ("pass", "done", ""),
    ("sys.exit()", "done", ""),
    ("raise SystemExit(0)", "done", ""),
    ("def main(): sys.exit(3)\ntry: main()\nexcept SystemExit: pass", "done", ""),
    ("import threading; thread = threading.Thread(target=sys.exit, args=[3]); thread.start(); thread.join()", "done", ""),
    ("def main(): sys.exit('no\\ndata')\nmain()", "failed", "its script has exited: no data"),
    ("raise SystemExit(7)", "failed", "its script has exited with code 7"),
    ("raise ValueError('a wrong shape')", "failed", "its script has raised ValueError: a wrong shape"),
    ("import signal; signal.raise_signal(signal.SIGINT)", "stopped", INTERRUPTED),
    ("try: raise KeyboardInterrupt\nexcept KeyboardInterrupt: sys.exit(1)", "stopped", INTERRUPTED),
]


@pytest.mark.parametrize("arguments", [["train.py"], ["-m", "train"]])
@pytest.mark.parametrize(("code", "state", "message"), CASES)
def test_a_job_is_done_only_if_its_script_exits_with_0(tmp_path: Path, arguments: list[str], code: str, state: str, message: str) -> None:
    (tmp_path / "train.py").write_text(WATCH + code)
    env = {"PYTHONPATH": str(Path(__file__).parents[1])}
    ended = subprocess.run([sys.executable, *arguments], cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert json.loads(ended.stdout) == [state, message]
    assert (ended.returncode == 0) == (state == "done")
