"""Runs the scripts of a range of seeds, and prints how many were right."""

import argparse
import json
import math
import multiprocessing
import os
import sys
import time
from collections import Counter
from pathlib import Path

from .cases import Case, draw, is_below_share, shrink
from .runner import Outcome, Schedule
from .traits import TRAITS
from .warm_up import warm_up

# The schedule of `--traits`.
_CHURN = Schedule(1, ((2, "join"), (5, "kill"), (7, "resume")))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m generated", description=__doc__)
    parser.add_argument("--count", type=int, default=200, help="run the seeds below this number")
    parser.add_argument("--first", type=int, default=0, help="begin with this seed; several processes may share a journal")
    parser.add_argument("--min-right", type=float, default=0.9, help="fail if a smaller share of a range of seeds is right")
    parser.add_argument("--allow-chance", action="store_true", help="accept a smaller share if chance explains it, as a small sample needs")
    parser.add_argument("--seeds", type=int, nargs="+", help="run these seeds instead")
    parser.add_argument("--traits", nargs="*", help="run each of these traits by itself instead, or all; join several with +")
    parser.add_argument("--split", choices=["shard", "pipeline"], help="split the models of --traits")
    parser.add_argument("--journal", type=Path, help="append each outcome to this file, and skip the scripts that it has")
    parser.add_argument("--seconds", type=float, default=math.inf, help="start no script after this time")
    parser.add_argument("--no-shrink", action="store_true", help="print a failure as it was drawn")
    parser.add_argument("--show", action="store_true", help="print the port of each failure")
    return parser.parse_args()


def report_failure(key: int | str, case: Case, outcome: Outcome, arguments: argparse.Namespace) -> None:
    if not arguments.no_shrink:
        kind = outcome.kind
        case = shrink(case, lambda smaller: smaller.run().kind == kind)
        outcome = case.run()
    print(f"{key}: {outcome.kind}: {case}\n  {outcome.detail}", flush=True)
    if arguments.show:
        print(case.script(is_port=True))


def main() -> int:
    # The scripts have no guard for `__main__`, which Python's default start method needs.
    multiprocessing.set_start_method("fork", force=True)
    arguments = parse_arguments()
    keys = arguments.seeds or range(arguments.first, arguments.count)
    if arguments.traits is not None:
        keys = arguments.traits or list(TRAITS)
    schedule = _CHURN if arguments.split is None else Schedule(1, split=arguments.split)
    warm_up()
    deadline, cpu_seconds = time.monotonic() + arguments.seconds, sum(os.times()[:4])
    with open(arguments.journal or os.devnull, "a+", buffering=1) as journal:
        journal.seek(0)
        kinds = {entry["key"]: entry["kind"] for entry in map(json.loads, journal) if entry["key"] in keys}
        for key in keys:
            if key in kinds or time.monotonic() > deadline:
                continue
            case = draw(key) if isinstance(key, int) else Case(tuple(key.split("+")), schedule=schedule)
            if not case.is_valid:
                continue
            outcome = case.run()
            kinds[key] = outcome.kind
            journal.write(json.dumps({"key": key, "traits": case.names, **vars(outcome)}) + "\n")
            if not outcome.is_acceptable:
                report_failure(key, case, outcome, arguments)
    counts = Counter(kinds.values())
    listed = ", ".join(f"{count} {kind}" for kind, count in counts.most_common())
    print(f"{len(kinds)} of {len(keys)} scripts: {listed}; this run took {sum(os.times()[:4]) - cpu_seconds:.0f} CPU seconds")
    equal = counts["right"] + counts["warned"]
    has_too_few = equal < arguments.min_right * len(kinds)
    if arguments.allow_chance:
        has_too_few = is_below_share(equal, len(kinds), arguments.min_right)
    if isinstance(keys, range) and has_too_few:
        print(f"fewer than {arguments.min_right:.0%} have the result of plain Python")
        return 1
    return 0 if all(Outcome(kind).is_acceptable for kind in counts) else 1


sys.exit(main())
