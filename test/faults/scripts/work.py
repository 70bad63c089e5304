"""Stands for a training script. It adds up the numbers of its steps, so that a lost or repeated step changes its result."""

import argparse
import json
import os
import signal
import sys
import time
from pathlib import Path

STEP_SECONDS = 0.1

parser = argparse.ArgumentParser()
parser.add_argument("--load", type=float, default=0, help="seconds before the first step")
parser.add_argument("--steps", type=int, default=1)
parser.add_argument("--until", type=Path, help="keep making steps until this file exists")
parser.add_argument("--save-every", type=int, help="steps between checkpoints")
parser.add_argument("--save-on-signal", action="store_true")
parser.add_argument("--crash-at", type=int, help="the step that raises an exception")
parser.add_argument("--leak", action="store_true", help="take 20 MB more memory in each step")
parser.add_argument("--fill", action="store_true", help="write 4 MB more to the disk in each step")
args = parser.parse_args()

folder = Path(os.environ["GRADMESH_CHECKPOINT_DIR"])
checkpoint = folder / "state.json"
state: dict[str, int] = json.loads(checkpoint.read_text()) if checkpoint.exists() else {"step": 0, "sum": 0}
leaked: list[bytes] = []
signalled = False


def save() -> None:
    staged = folder / "state.new"
    staged.write_text(json.dumps(state))
    staged.rename(checkpoint)


def on_signal(*_: object) -> None:
    global signalled
    signalled = True


if args.save_on_signal:
    signal.signal(signal.SIGTERM, on_signal)
print(f"start {os.environ['TORCHELASTIC_RESTART_COUNT']} at step {state['step']}")
time.sleep(args.load)
while state["step"] < args.steps or (args.until and not args.until.exists()):
    if signalled:
        save()
        sys.exit(128 + signal.SIGTERM)
    time.sleep(STEP_SECONDS)
    step = state["step"] + 1
    if step == args.crash_at:
        raise RuntimeError(f"a bad sample in step {step}")
    if args.leak:
        leaked.append(b"x" * 20_000_000)
    if args.fill:
        with (folder / "filler").open("ab") as filler:
            filler.write(b"x" * 4_000_000)
    state.update(step=step, sum=state["sum"] + step)
    if args.save_every and step % args.save_every == 0:
        save()
print(f"sum {state['sum']} of {state['step']} steps")
