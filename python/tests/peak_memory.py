"""Measures the memory of this process."""

import ctypes
import re
from pathlib import Path

# This sets M_MMAP_THRESHOLD as a trainer of a part does, so that freed tensors leave the process.
ctypes.CDLL(None).mallopt(-3, 2**17)


def peak_growth(run):
    """Returns how far the process's resident memory rises, in bytes."""

    def read(field):
        return 1024 * int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[1])

    # Memory that earlier tests have freed would hide the growth.
    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")
    before = read("VmRSS")
    run()
    return read("VmHWM") - before
