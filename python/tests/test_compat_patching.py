# also runs in: newest_libraries
"""A patch leaves no trace."""

import os

import pytest

from gradmesh_engine.compat.patching import environment, replaced


class Loop:
    def __init__(self):
        self.epochs = 3

    def run(self):
        return "stock"


def test_attributes_and_methods_are_restored_after_an_error():
    loop = Loop()
    with pytest.raises(KeyError), replaced(loop, epochs=0, run=lambda: "patched"):
        assert (loop.epochs, loop.run()) == (0, "patched")
        raise KeyError
    assert vars(loop) == {"epochs": 3}


def test_a_name_that_the_library_lacks_is_an_error():
    loop = Loop()
    with pytest.raises(AttributeError, match="renamed"), replaced(loop, epochs=0, renamed=1):
        pass
    assert vars(loop) == {"epochs": 3}


def test_variables_get_their_values_back(monkeypatch):
    monkeypatch.setenv("EXISTING", "before")
    before = dict(os.environ)
    with environment(EXISTING="a", ADDED="b"):
        assert dict(os.environ) == before | {"EXISTING": "a", "ADDED": "b"}
    assert dict(os.environ) == before
