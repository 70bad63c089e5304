"""Lets the programs of bench/script.ts note when their steps, validations and saves end."""

import os
import time

_file = os.open(os.environ["BENCHMARK_MARKS"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
# Under torchrun, a program divides its batch by this number, so that all systems take the same steps.
RANKS = int(os.environ["WORLD_SIZE"]) if "TORCHELASTIC_RUN_ID" in os.environ else 1


def mark(kind: str) -> None:
    os.write(_file, f"{kind} {time.time()}\n".encode())
