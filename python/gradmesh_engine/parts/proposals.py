"""Lets the parts of a sharded replica tell each other which collective they need next.

The parts are on one node, so this uses shared memory. It takes microseconds, and never waits for a GPU.
"""

import mmap
import os
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass

# A word holds the number of a round above a proposal. A part is at most one round ahead of another, so two words take turns.
PROPOSAL_BITS = 36
_ROUNDS = 2 ** (63 - PROPOSAL_BITS)
# The third word holds the first round of the last session that the part has left.
_LEFT = 2
_BYTES = 3 * 8
_MAX_SLEEP_SECONDS = 0.001


@dataclass
class Address:
    """Where another process finds a part's proposals."""

    pid: int
    descriptor: int
    round: int


class Proposals:
    def __init__(self) -> None:
        # The file has no name, so it disappears with the process.
        self._file = tempfile.TemporaryFile(dir="/dev/shm", buffering=0)  # noqa: SIM115
        self._file.write(bytes(_BYTES))
        self._own = memoryview(mmap.mmap(self._file.fileno(), _BYTES)).cast("q")
        self._parts: list[memoryview] = []
        self._round = 0
        self._first_round = 0

    def address(self) -> Address:
        return Address(os.getpid(), self._file.fileno(), self._round)

    def connect(self, addresses: list[Address]) -> None:
        """Starts a session with the parts at these addresses, which include this one's. It raises `OSError` if a part has died."""
        self._parts = []
        for address in addresses:
            with open(f"/proc/{address.pid}/fd/{address.descriptor}", "rb") as file:
                memory = mmap.mmap(file.fileno(), _BYTES, access=mmap.ACCESS_READ)
            self._parts.append(memoryview(memory).cast("q"))
        # No word that is left from an earlier session can then be taken for a new one.
        self._round = self._first_round = max(address.round for address in addresses) + 1

    def leave(self) -> None:
        """Ends the session, so that no other part waits for this one."""
        self._own[_LEFT] = self._first_round

    def exchange(self, proposal: int, gives_up: Callable[[], bool]) -> list[int] | None:
        """Returns the proposals of all parts, or None if one of them has left or `gives_up` returns true."""
        self._round += 1
        place, stamp = self._round % 2, self._round % _ROUNDS
        self._own[place] = stamp << PROPOSAL_BITS | proposal
        started = time.perf_counter()
        for words in self._parts:
            while True:
                # A part may leave right after its proposal, so the order of these two reads matters.
                has_left = words[_LEFT] == self._first_round
                if words[place] >> PROPOSAL_BITS == stamp:
                    break
                if has_left or gives_up():
                    return None
                time.sleep(min(_MAX_SLEEP_SECONDS, (time.perf_counter() - started) / 10))
        return [words[place] % 2**PROPOSAL_BITS for words in self._parts]
