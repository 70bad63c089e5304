"""A job's script finds the variables, the code and the files that it would find under plain Python."""

import hashlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import gradmesh_engine

STARTUP = Path(gradmesh_engine.__file__).parent / "startup"


class Place:
    """A user's project and its private copy."""

    def __init__(self, folder):
        self.folder = folder.resolve()
        self.project = self.folder / "project"
        self.journal = self.folder / "work/journal"
        self.copy = Path(f"{self.folder}/work/root{self.project}")
        self.site = self.folder / "site-packages"
        for made in (self.project, self.copy, self.site):
            made.mkdir(parents=True)
        self.journal.touch()

    def run(self, code, **variables):
        """Runs a script in the copy as `mesh run` does."""
        write(self.copy, {"train.py": code})
        settings = {
            "PYTHONPATH": os.pathsep.join([str(STARTUP), str(self.site), *filter(None, [variables.pop("PYTHONPATH", "")])]),
            "GRADMESH_WRITES": json.dumps({"journal": str(self.journal), "folders": [str(self.copy)]}),
        }
        return subprocess.check_output([sys.executable, "train.py"], cwd=self.copy, env=os.environ | settings | variables, text=True)

    def records(self, kind):
        records = (record.split(" ", 2) for record in self.journal.read_text().split("\0")[:-1])
        return {name: value for found, value, name in records if found == kind}


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content)


@pytest.fixture
def place(tmp_path):
    return Place(tmp_path)


def test_the_journal_has_the_variables_that_the_users_code_reads_and_no_value(place):
    write(place.site, {"library.py": "import os\nos.getenv('AT_IMPORT')\ndef resolve(name): return os.environ.get(name)"})
    code = """
import os, library
os.environ["OWN"] = "1"
print(os.environ["LR"], os.getenv("MISSING"), "FLAG" in os.environ, os.path.expandvars("$DATA"), os.environ["OWN"])
library.resolve("OF_CONFIG")
if library.resolve("OF_DOTENV") is None:
    os.environ["OF_DOTENV"] = "file"
os.environ["OF_DOTENV"]
if os.fork() == 0:
    os.getenv("IN_WORKER")
    os._exit(0)
os.wait()
"""
    assert place.run(code, LR="canary") == "canary None False $DATA 1\n"
    digest = str(int(hashlib.sha256(b"LR=canary").hexdigest()[:4], 16))
    assert place.records("variables") == {"LR": digest} | dict.fromkeys(["MISSING", "FLAG", "DATA", "OF_DOTENV", "IN_WORKER"], "-1")
    assert place.records("indirectVariables").keys() == {"OF_CONFIG", "OF_DOTENV"}
    assert "canary" not in place.journal.read_text()


@pytest.mark.parametrize("listing", ["os.environ.copy()", "dict(os.environ)", "{name: os.environ[name] for name in os.environ}"])
def test_a_copy_of_the_environment_is_no_read_of_each_variable(place, listing):
    assert place.run(f"import os\nprint({listing}['LR'])", LR="1") == "1\n"
    assert place.records("variables") == {}
    assert place.records("indirectVariables").keys() > {"*", "LR"}


def test_a_compiled_function_may_read_a_variable(place):
    code = """
import os, torch
@torch.compile(fullgraph=True, backend="eager")
def scale(x):
    return x * float(os.environ.get("SCALE", "1")) * float(os.getenv("MISSING", "2"))
print(scale(torch.ones(())).item())
"""
    assert place.run(code, SCALE="3") == "6.0\n"
