"""Compares the rest of a port's training with the original's, after the steps whose gradients are stored."""

import ast
import linecache
import math
import statistics
from types import FrameType

from ..user_code import user_frames
from .values import agree

# Rounding errors grow gradually. A gradient whose norm differs by this many tolerances right after an equal one has another cause.
_JUMP, _MAX_JUMP = 50, 0.25
# Other random samples change the norm of a gradient both ways. It has another scale if the mean ratio exceeds this factor, and is this
# many standard errors away from 1 in at least so many steps.
_OTHER_SCALE, _STANDARD_ERRORS, _MIN_RATIOS = 1.5, 5, 4


def has_jumped(original_norm: float, port_norm: float, tolerance: float) -> bool:
    """Whether the norms of two gradients differ by more than rounding explains, if those of the previous update have agreed."""
    return not agree(original_norm, port_norm, min(_JUMP * tolerance, _MAX_JUMP))


def other_scale(norms: list[tuple[float, float]]) -> float | None:
    """Returns the factor between the port's gradients and the original's, given their norms for equal weights but other draws."""
    ratios = [math.log(port / original) for original, port in norms if min(original, port) > 0 and math.isfinite(original + port)]
    if len(ratios) < _MIN_RATIOS:
        return None
    mean, error = statistics.fmean(ratios), statistics.stdev(ratios) / math.sqrt(len(ratios))
    return math.exp(mean) if abs(mean) > max(math.log(_OTHER_SCALE), _STANDARD_ERRORS * error) else None


def planned_epochs() -> list[int]:
    """Returns the lengths of the loops over a `range` that enclose the caller and a further loop, the outermost first."""
    loops = [(frame, loop) for frame in reversed(user_frames()) for loop in _loops_around(frame)]
    lengths = (_length_of(loop.iter, frame) for frame, loop in loops[:-1] if isinstance(loop, ast.For))
    return [length for length in lengths if length is not None]


def _loops_around(frame: FrameType) -> list[ast.For | ast.While]:
    try:
        tree = ast.parse("".join(linecache.getlines(frame.f_code.co_filename)))
    except SyntaxError:
        return []
    loops = (node for node in ast.walk(tree) if isinstance(node, ast.For | ast.While))
    return [loop for loop in loops if frame.f_code.co_firstlineno <= loop.lineno <= frame.f_lineno <= (loop.end_lineno or 0)]


def _length_of(values: ast.expr, frame: FrameType) -> int | None:
    """It evaluates no call other than `range`, which may be inside a progress bar."""
    ranges = [node for node in ast.walk(values) if isinstance(node, ast.Call) and ast.unparse(node.func) == "range"]
    if len(ranges) != 1 or any(isinstance(node, ast.Call) for argument in ranges[0].args for node in ast.walk(argument)):
        return None
    return len(eval(ast.unparse(ranges[0]), frame.f_globals, frame.f_locals))
