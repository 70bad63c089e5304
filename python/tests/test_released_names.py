"""The pickles of earlier releases find their classes, wherever those are defined now."""

import pickle

import pytest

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


@pytest.mark.parametrize("module", PICKLED)
def test_a_pickle_finds_its_class_in_the_released_module(module):
    for name in PICKLED[module]:
        reference = pickle.GLOBAL + f"{module}\n{name}\n".encode() + pickle.STOP
        assert pickle.loads(reference).__name__ == name
