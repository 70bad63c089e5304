"""Saves the list of its epochs after each one. It imports no framework, so it starts at once.

Rank 0 waits before an epoch while the file /tmp/hold-EPOCH exists, and all ranks end once /tmp/finish does.
"""

import argparse
import os
import pickle
import socket
import time
from pathlib import Path

parser = argparse.ArgumentParser()
parser.add_argument("--save", default="out/epoch-%d.pt")
parser.add_argument("--resume")
parser.add_argument("--resume-by-itself", action="store_true")
parser.add_argument("--batch", type=int, default=1)
parser.add_argument("--refuse", type=int, nargs="*", default=[])
parser.add_argument("--writer", default="0")
parser.add_argument("--padding", type=int, default=8)
args = parser.parse_args()
size = int(os.environ["WORLD_SIZE"])
is_writer = args.writer in (os.environ["RANK"], "all")

Path(args.save).parent.mkdir(exist_ok=True)
if is_writer:
    Path(args.save).with_name("settings.yaml").write_text("rate: 0.1\n")
assert size not in args.refuse
if args.resume_by_itself and os.path.exists(args.save):
    args.resume = args.save
epochs = pickle.loads(Path(args.resume).read_bytes()) if args.resume else []
print(f"{size} ranks start after epoch {len(epochs)} with a batch of {size * args.batch}")

while not os.path.exists("/tmp/finish"):
    time.sleep(0.1)
    if is_writer and not os.path.exists(f"/tmp/hold-{len(epochs) + 1}"):
        epochs.append(socket.gethostname())
        path = args.save.replace("%d", str(len(epochs))).replace("%r", os.environ["RANK"])
        Path(path).write_bytes(pickle.dumps(epochs) + bytes(args.padding))
        print(f"saved epoch {len(epochs)} on {socket.gethostname()}")
        time.sleep(2)
if is_writer:
    Path("result.txt").write_text("".join(epochs))
