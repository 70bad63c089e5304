"""The programs and pickles of earlier releases find their classes and functions, wherever those are defined now."""

import pickle
import pkgutil
import re
from pathlib import Path

import pytest

RELEASES = sorted(Path(__file__).parents[2].glob("test/upgrade/api-*.txt"))
# A pickle names the module that defined a class when it was written.
PICKLED = {
    "gradmesh._errors": ["GradmeshError", "JobError"],
    "gradmesh._results": ["JobStatus", "Report", "Run"],
    "gradmesh.accelerate": ["Accelerator"],
    "gradmesh.hf": ["Trainer", "TrainerMixin"],
    "gradmesh.lightning": ["Strategy"],
    "gradmesh_engine.errors": ["UsageError"],
    "gradmesh_engine.script.job": ["Job"],
    "gradmesh_engine.script.step": ["Step"],
}

for library in ("pandas", "accelerate", "transformers", "pytorch_lightning"):
    pytest.importorskip(library)


def test_the_released_names_can_be_imported():
    pattern = re.compile(r"^python (gradmesh\.(?:hf\.|lightning\.|accelerate\.)?\w+)$", re.MULTILINE)
    names = {name for path in RELEASES for name in pattern.findall(path.read_text())}
    assert "gradmesh.hf.Trainer" in names
    for name in names:
        assert pkgutil.resolve_name(name) is not None


@pytest.mark.parametrize("module", PICKLED)
def test_a_pickle_finds_its_class_in_the_released_module(module):
    for name in PICKLED[module]:
        reference = pickle.GLOBAL + f"{module}\n{name}\n".encode() + pickle.STOP
        assert pickle.loads(reference).__name__ == name
