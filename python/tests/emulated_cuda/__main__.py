"""Runs a command on emulated GPUs, and then prints what a step has cost each of its processes."""

import argparse
import statistics
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from .build import UnavailableError, build_library
from .counts import Counts, Event, ProcessLog
from .machine import Machine


def _place(event: Event) -> str:
    return f"{event.line} {event.detail}"


def _median_cost(steps: list[list[Event]]) -> tuple[int, int]:
    """Returns the bytes and the number of the events in a typical step."""
    size_bytes = statistics.median_low(sum(event.size_bytes for event in step) for step in steps)
    return size_bytes, statistics.median_low(len(step) for step in steps)


def _print_costs(kind: str, steps: list[Counts], max_lines: int) -> None:
    events = [step.of_kind(kind) for step in steps]
    size_bytes, calls = _median_cost(events)
    print(f"  {kind:9}{calls:6} calls {size_bytes:14,} bytes")
    costs = []
    for place in {_place(event) for step in events for event in step}:
        events_there = [[event for event in step if _place(event) == place] for step in events]
        costs.append((*_median_cost(events_there), place))
    for size_bytes, calls, place in sorted(costs, reverse=True)[:max_lines]:
        if calls > 0:
            print(f"  {'':9}{calls:6} calls {size_bytes:14,} bytes  {place}")


def _print_report(process: ProcessLog, max_lines: int) -> None:
    steps = process.steps
    print(f"{process.name}: {len(steps)} steps, peak {process.peak_bytes:,} bytes, {len(process.races)} races")
    for race, count in Counter(process.races).most_common(max_lines):
        print(f"  race: {count} x {race}")
    if steps:
        # The first steps also allocate and initialize.
        for kind in ("sync", "upload", "download", "nccl"):
            _print_costs(kind, steps[len(steps) // 2 :], max_lines)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m emulated_cuda", description=__doc__)
    parser.add_argument("--gpus", type=int, default=1, choices=range(11), metavar="N", help="the number of GPUs")
    parser.add_argument("--lines", type=int, default=5, help="how many source lines to list for each kind of cost")
    parser.add_argument("command", nargs=argparse.REMAINDER, help="without a command, the device is only built")
    arguments = parser.parse_args()
    try:
        build_library()
    except UnavailableError as error:
        parser.exit(2, f"error: {error}\n")
    if not arguments.command:
        return 0
    with tempfile.TemporaryDirectory() as folder:
        machine = Machine(Path(folder), arguments.gpus)
        status = subprocess.run(arguments.command, env=machine.env).returncode
        for process in machine.processes():
            _print_report(process, arguments.lines)
    return status


sys.exit(main())
