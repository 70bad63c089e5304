"""The standard output of a script on a trainer."""

import os
import sys
from collections.abc import Callable


def silence() -> Callable[[], None]:
    """Discards the standard output until the returned function is called."""
    sys.stdout.flush()
    original = os.dup(1)
    with open(os.devnull, "wb") as null:
        os.dup2(null.fileno(), 1)

    def restore() -> None:
        sys.stdout.flush()
        os.dup2(original, 1)
        os.close(original)

    return restore
