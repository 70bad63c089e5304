"""A script continues an open file that has got another trainer's content."""

import os
from unittest.mock import Mock

import pytest

from gradmesh_engine.files.held import HeldFiles


@pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="trainers run only on Linux")
@pytest.mark.parametrize("mode", ["w", "a", "ab"])
def test_a_log_reports_the_position_of_its_new_end(tmp_path, mode):
    path = tmp_path.resolve() / "train.log"
    path.write_text("a long line from before the rotation\n")
    with open(path, mode) as log:
        held = HeldFiles(Mock(), lambda other: other.startswith(str(path.parent)))
        held.flush()
        path.write_text("short\n")
        held.move_to_ends()
        assert log.tell() == len("short\n")
