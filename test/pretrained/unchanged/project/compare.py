"""Prints the first difference between the files of a stock run and those of a job, with the checker of python/tests."""

import sys
from pathlib import Path

from generated.results import first_difference
from unchanged.case import IGNORED

stock, job = map(Path, sys.argv[1:])
# Each process begins an event file of its own.
names = [{path.relative_to(run) for path in run.rglob("*") if "tfevents" not in path.name} for run in (stock, job)]
# A model card has times and rounded losses.
ignored = rf"{IGNORED}|tfevents|README\.md"
print(sorted(map(str, names[0] ^ names[1])) or first_difference(stock, job, ignored=ignored) or "equal")
