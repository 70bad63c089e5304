# also runs in: newest_libraries
"""A version of a library that the tests do not cover gets a warning."""

import pytest
import torch
from file_trainer import LINEAR, samples, submit

from gradmesh_engine.compat import versions

TWO_MINORS = versions.TestedVersions("PyTorch", (2, 9), (2, 10))


@pytest.mark.parametrize("version", ["2.9.0", "2.10.0", "2.10.12+cu129", "2.10.0a0+git1234", "2.9.0.dev20250101"])
def test_a_tested_version_has_no_warning(version):
    assert TWO_MINORS.warnings(version) == []


@pytest.mark.parametrize("version", ["2.8.9", "2.11.0.dev20250101+cpu", "2.100.0", "1.10.0", "3.0", "unknown"])
def test_the_warning_names_the_tested_versions(version):
    assert TWO_MINORS.warnings(version) == [
        "this release of gradmesh is tested with PyTorch 2.9 to 2.10 and uses some of its private names, "
        f"but this Python has {version}; if the job fails inside gradmesh, that may be the cause"
    ]


def test_a_single_tested_version_is_no_range():
    (warning,) = versions.TestedVersions("Lightning", (2, 6), (2, 6)).warnings("2.7.0")
    assert "tested with Lightning 2.6 and" in warning


def test_the_submission_of_a_file_has_the_warning(monkeypatch):
    monkeypatch.setattr(torch, "__version__", "99.0.0")
    assert "but this Python has 99.0.0" in submit(LINEAR, samples(0)).warnings
