"""Runs a function on the processes of a real process group, as torchrun would."""

import multiprocessing
import os
import socket
import tempfile

import torch


def under_torchrun(function, ranks):
    """Returns what `function(rank, ranks)` returns on rank 0."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    with tempfile.TemporaryDirectory() as folder:
        processes = [
            multiprocessing.get_context("fork").Process(target=_run, args=(function, rank, ranks, port, folder)) for rank in range(ranks)
        ]
        try:
            for process in processes:
                process.start()
            for process in processes:
                process.join(120)
                assert process.exitcode == 0
        finally:
            for process in processes:
                process.kill()
        return torch.load(f"{folder}/0.pt", weights_only=False)


def _run(function, rank, ranks, port, folder):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(ranks), LOCAL_WORLD_SIZE=str(ranks))
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), GLOO_SOCKET_IFNAME="lo", OMP_NUM_THREADS="1")
    os.chdir(folder)
    torch.distributed.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=ranks)
    torch.save(function(rank, ranks), f"{folder}/{rank}.pt")
    torch.distributed.barrier()
