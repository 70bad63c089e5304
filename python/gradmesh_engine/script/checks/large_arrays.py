"""Keeps a trial's changes out of NumPy arrays that are mapped or too large to be copied on mere suspicion, as most of those are data."""

import mmap
import re
import weakref
from types import FrameType
from typing import Any

from ...differences import differences, report_difference
from ..variables.loop_source import LoopSource

# A fingerprint has this many sums. It is a prime, so that a count which moves to another row or column changes two of them.
_SUMS = 4093
# A larger map may not fit into the memory, and would take long to read from its disk.
_MAX_MAPPED_BYTES = 2**30
_REMEDY = "change it only under 'if not step.is_trial'"
# The arrays that have been watched in a trial, by their ids.
_watched: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()


class LargeArrays:
    """Create it before a trial, given the arrays with their paths, and the script's frames.

    It copies an array to which the inner loop's source writes. Any other one is read before and after its first trial, and a change is
    a difference from plain Python. Other processes may write to mapped memory, so that is read only if the loop mentions it.
    """

    def __init__(self, arrays: list[tuple[str, Any]], frames: list[FrameType]) -> None:
        self._copies: list[tuple[Any, Any]] = []
        self._fingerprints: list[tuple[str, Any, bytes]] = []
        if not (arrays and frames):
            return
        source = LoopSource(frames[0])
        written = source.written - source.temporary
        for path, array in arrays:
            whole, names = _whole_of(array), re.findall(r"\w+", path)
            is_mapped = isinstance(whole.base, mmap.mmap | memoryview)
            fits = not is_mapped or whole.nbytes <= _MAX_MAPPED_BYTES
            if not written.intersection(names):
                is_watched = whole.flags.owndata or (is_mapped and fits and names[0] in source.mentioned)
                if is_watched and not whole.dtype.hasobject and id(whole) not in _watched:
                    _watched[id(whole)] = whole
                    self._fingerprints.append((path, whole, _fingerprint_of(whole)))
            elif fits:
                self._copies.append((array, array.copy()))
            elif not source.knows_trials:
                report_difference(
                    f"a trial of the inner loop would change the array '{path}', which is too large to be restored; {_REMEDY}"
                )
                differences.stop_if_any()

    def restore(self) -> None:
        """Call it after the smaller arrays have been restored, which may be views of these."""
        for array, values in self._copies:
            # A file's other pages stay as they are, and so do its holes.
            is_changed = ... if array.dtype.hasobject else array != values
            array[is_changed] = values[is_changed]
        for path, whole, before in self._fingerprints:
            if _fingerprint_of(whole) != before:
                report_difference(f"a trial of the inner loop has changed the array '{path}' in a way that the job cannot undo; {_REMEDY}")


def _whole_of(array: Any) -> Any:
    """Returns the array of which this one is a view, or else itself."""
    while hasattr(array.base, "flags"):
        array = array.base
    return array


def _fingerprint_of(array: Any) -> bytes:
    """It takes one pass at the speed of the memory, where a hash would take several times as long."""
    data = array.ravel("K").view("u1")
    end = len(data) - len(data) % (8 * _SUMS)
    return bytes(data[:end].view("u8").reshape(-1, _SUMS).sum(0)) + bytes(data[end:])
