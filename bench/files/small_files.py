"""Writes 1 MB as many files, of which each rank makes its share. The arguments are a folder and their number."""

import os
import sys
from pathlib import Path

folder, count = Path(sys.argv[1]), int(sys.argv[2])
folder.mkdir(exist_ok=True)
for index in range(int(os.environ["RANK"]), count, int(os.environ["WORLD_SIZE"])):
    (folder / f"{index}.bin").write_bytes(os.urandom(10**6 // count))
