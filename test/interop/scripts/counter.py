"""Counts its starts in the checkpoint folder, and then waits. It imports no framework, so it starts at once."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

folder = Path(os.environ["GRADMESH_CHECKPOINT_DIR"])
found = {path.name: path.read_text()[:20] for path in sorted(folder.iterdir())}
helper = subprocess.Popen(["sleep", "600"])


def save_and_exit(*_):
    (folder / "terminated").write_text("yes")
    sys.exit(0)


if "--save-on-sigterm" in sys.argv:
    signal.signal(signal.SIGTERM, save_and_exit)
print(f"world {os.environ['WORLD_SIZE']} found {found} pids {os.getpid()} {helper.pid}")
if os.environ["RANK"] == "0":
    with open(folder / "starts", "w") as file:
        # The file is incomplete for longer than a snapshot waits for changes.
        file.write("torn")
        file.flush()
        time.sleep(2)
        file.seek(0)
        file.write(f"{int(found.get('starts', 0)) + 1:04}")
if os.environ["RANK"] == "1":
    (folder / "large").write_text("0123456789" * 1_000_000)
time.sleep(600)
