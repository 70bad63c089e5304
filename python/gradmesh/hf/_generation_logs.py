"""Joins what a trainer of TRL has measured in the parts of a generation batch into the values that it logs for a whole one."""

import math
import re
from statistics import fmean
from typing import Any

# These are means over the completions' tokens. The statistics of clipping are too, if each token has its own ratio.
_TOKEN_MEANS = re.compile(r"kl|entropy|(sampling|teacher)/.*")
_CLIPPING = re.compile(r"(cispo_)?clip_ratio.*")
_MINIMUM = re.compile(r"completions/min_\w+|(clip_ratio|sampling)/.*[/_]min")
_MAXIMUM = re.compile(r"completions/max_\w+|(clip_ratio|sampling)/.*[/_]max|step_time")

# By the names of the logs: a value, and the number of things of which it is a statistic.
Measures = dict[str, tuple[float, float]]


def measures_of(lists: dict[str, list[Any]], rewards: dict[str, list[float]], samples: int, tokens: float, clips_tokens: bool) -> Measures:
    """Describes one part.

    Args:
        lists: The values of each slice. TRL logs their mean.
        rewards: Each function's reward for each completion, which is NaN where the function does not apply.
        tokens: The number of the completions' tokens.
    """
    values = {name: _mean([(float(value), 1) for value in own]) for name, own in lists.items()}
    scored = {name: [not math.isnan(reward) for reward in own] for name, own in rewards.items()}
    counts: dict[str, float] = {f"rewards/{name}/{kind}": sum(own) for name, own in scored.items() for kind in ("mean", "std")}
    if scored:
        counts["reward"] = counts["reward_std"] = sum(map(any, zip(*scored.values(), strict=True)))
    terminated = round(samples * (1 - values.get("completions/clipped_ratio", 0)))
    counts |= {f"completions/{kind}_terminated_length": terminated for kind in ("mean", "min", "max")}
    counts["tools/failure_frequency"] = samples * values.get("tools/call_frequency", 0)
    counts |= {name: tokens for name in values if _TOKEN_MEANS.fullmatch(name) or (clips_tokens and _CLIPPING.fullmatch(name))}
    return {name: (value, counts.get(name, samples)) for name, value in values.items()}


def join_measures(parts: list[Measures]) -> dict[str, float]:
    return {name: _joined(name, [part for part in parts if name in part]) for name in sorted({name for part in parts for name in part})}


def _joined(name: str, parts: list[Measures]) -> float:
    counted = [part for part in parts if part[name][1] > 0]
    if len(counted) <= 1:
        return (counted or parts)[0][name][0]
    pairs = [part[name] for part in counted]
    values = [value for value, _ in pairs if not math.isnan(value)]
    if _MINIMUM.fullmatch(name):
        return min(values, default=math.nan)
    if _MAXIMUM.fullmatch(name):
        return max(values, default=math.nan)
    name_of_mean = "reward" if name == "reward_std" else re.sub(r"^(rewards/.*)/std$", r"\1/mean", name)
    if name_of_mean == name or not all(name_of_mean in part for part in counted):
        return _mean(pairs)
    means = [part[name_of_mean] for part in counted]
    mean = _mean(means)
    # The standard deviation of a single reward is NaN.
    squares = sum((count - 1) * deviation**2 for deviation, count in pairs if count > 1)
    squares += sum(count * (own - mean) ** 2 for own, count in means)
    return math.sqrt(squares / (sum(count for _, count in pairs) - 1))


def _mean(pairs: list[tuple[float, float]]) -> float:
    known = [(value, count) for value, count in pairs if not math.isnan(value)]
    return fmean(value * count for value, count in known) / fmean(count for _, count in known) if known else math.nan
