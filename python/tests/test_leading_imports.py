"""Checks which of a script's imports a spare may run. test/interop/attach/warm-start compares whole starts."""

import pytest

from gradmesh_engine.spare.leading import leading_imports

CASES = {
    "several names and aliases": (
        {"train.py": "import a as x, b.c\nfrom d import e as f, g"},
        ["import a", "import b.c", "from d import e, g"],
    ),
    "a BOM, CRLF, a docstring and a constant": (
        {"train.py": '\ufeff"""Text."""\r\nfrom __future__ import annotations\r\nimport a\r\nN = [1]\r\nimport b\r\n'},
        ["import a", "import b"],
    ),
    "a call": ({"train.py": "import a\na.configure()\nimport b"}, ["import a"]),
    "a variable of the environment": ({"train.py": "import os\nos.environ['A'] = '1'\nimport b"}, ["import os"]),
    "a condition": ({"train.py": "import a\ntry:\n    import b\nexcept ImportError:\n    pass\nimport c"}, ["import a"]),
    "a syntax error": ({"train.py": "import a\ndef"}, []),
    "a module with only functions": (
        {"train.py": "import own\nimport b", "own.py": "import a\ndef f(x=1): pass"},
        ["import a", "import b"],
    ),
    "a module with a class": ({"train.py": "import own\nimport b", "own.py": "import a\nclass C(a.B): pass"}, ["import a"]),
    "a default that is computed": ({"train.py": "import own\nimport b", "own.py": "def f(x=g()): pass"}, []),
    "a package with relative imports and a cycle": (
        {
            "train.py": "from own import x\nimport c",
            "own/__init__.py": "import a",
            "own/x.py": "from .y import z",
            "own/y.py": "from . import x\nimport b",
        },
        ["import a", "import b", "import c"],
    ),
    "a folder without __init__.py": ({"train.py": "from source.x import y", "source/x.py": "import a"}, ["import a"]),
    "a folder named like an installed package": ({"train.py": "import pytest", "pytest/notes.txt": ""}, ["import pytest"]),
    "a module named like one that is loaded": ({"train.py": "import a\nimport torch\nimport b", "torch.py": "import c"}, ["import a"]),
}


def imports_of(folder, files, script):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(text.encode())
    return leading_imports(str(folder), script, {"torch"})


@pytest.mark.parametrize("case", CASES)
def test_the_imports_end_at_the_first_code_with_an_effect(tmp_path, case):
    files, expected = CASES[case]
    assert imports_of(tmp_path, files, "train.py") == expected


def test_a_module_of_the_project_begins_with_its_packages(tmp_path):
    files = {"own/__init__.py": "import a", "own/__main__.py": "import b", "own/train.py": "import c"}
    assert imports_of(tmp_path, files, "-m own") == ["import a", "import b"]
    assert imports_of(tmp_path, files, "-m own.train") == ["import a", "import c"]
    assert imports_of(tmp_path, files, "-m pytest") == imports_of(tmp_path, files, "-x own") == []
