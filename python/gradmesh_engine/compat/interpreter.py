"""What gradmesh reads from the internals of CPython."""

import dis
import inspect
from types import FrameType

# The instructions with which `break` and `return` drop a loop's iterator. None of them can raise an exception.
_DROPPING = ("POP_TOP", "POP_ITER")


def is_left_on_purpose(generator: FrameType | None) -> bool:
    """Whether a generator is being closed by `break` or `return` in the loop over it, and not by an exception in that loop.

    Python gives the generator the same `GeneratorExit` in both cases, so this looks at the instruction that the loop is running.
    It returns false whenever it cannot tell.

    Args:
        generator: The frame of the generator that is being closed.
    """
    frame = generator and generator.f_back
    while frame is not None:
        if dis.opname[frame.f_code.co_code[frame.f_lasti]] in _DROPPING:
            return True
        # A wrapper such as tqdm is a generator that is being closed as well.
        if not frame.f_code.co_flags & inspect.CO_GENERATOR:
            return False
        frame = frame.f_back
    return False
