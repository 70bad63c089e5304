"""Gloo baseline. Arguments: RANKS REPEATS BYTES... Rank 0 prints "result BYTES MILLISECONDS" with the median of each size."""

import os
import sys
import tempfile
import time

import torch
import torch.distributed as dist
import torch.multiprocessing as mp


def run(rank, ranks, repeats, sizes, store):
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method="file://" + store, rank=rank, world_size=ranks)
    for size in sizes:
        array = torch.zeros(size // 4)
        times = []
        warm = 5 if size > 10_000_000 else 30
        for i in range(warm + repeats):
            dist.barrier()
            begun = time.perf_counter()
            dist.all_reduce(array)
            if i >= warm:
                times.append((time.perf_counter() - begun) * 1000)
        if rank == 0:
            # One write, so that the output of other ranks cannot split the line.
            os.write(1, b"result %d %.6f\n" % (size, sorted(times)[repeats // 2]))
    # PyTorch 2 may abort a rank that ends with its group alive.
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    ranks, repeats = int(sys.argv[1]), int(sys.argv[2])
    with tempfile.TemporaryDirectory() as folder:
        mp.spawn(run, (ranks, repeats, [int(a) for a in sys.argv[3:]], os.path.join(folder, "store")), nprocs=ranks)
