"""Saves to a relative path and continues from there only if it is told to. Rank 0 waits after two epochs while a file exists."""

import argparse
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--resume", action="store_true")
parser.add_argument("--epochs", type=int, default=4)
parser.add_argument("--pause-while", default="")
args = parser.parse_args()

dist.init_process_group("gloo")
shared = Path(os.environ["GRADMESH_CHECKPOINT_DIR"])
done = torch.load("out/last.pt") if args.resume else []
for epoch in range(len(done), args.epochs):
    done.append(epoch)
    if dist.get_rank() == 0:
        os.makedirs("out", exist_ok=True)
        torch.save(done, "out/last.pt")
    (shared / f"rank-{dist.get_rank()}").write_text(str(epoch))
    dist.barrier()
    assert torch.load("out/last.pt") == done
    assert {(shared / f"rank-{rank}").read_text() for rank in range(dist.get_world_size())} == {str(epoch)}
    dist.barrier()
    if dist.get_rank() == 0:
        print("epoch", epoch, "is done")
        while epoch == 1 and os.path.exists(args.pause_while):
            time.sleep(0.05)
if dist.get_rank() == 0:
    Path("result.txt").write_text(f"{done}, resumed: {args.resume}")
