"""One rank of the Gloo baseline. Arguments: RANK RANKS STORE BYTES WARM ROUNDS. It prints "result" and the milliseconds of each round."""

import sys
import time

import torch
import torch.distributed as dist

rank, ranks = int(sys.argv[1]), int(sys.argv[2])
size, warm, rounds = (int(a) for a in sys.argv[4:7])
torch.set_num_threads(1)
dist.init_process_group("gloo", init_method="file://" + sys.argv[3], rank=rank, world_size=ranks)
array = torch.zeros(size // 4)
times = []
# As in training, there is no barrier between the rounds.
for _ in range(warm + rounds):
    begun = time.perf_counter()
    dist.all_reduce(array)
    times.append((time.perf_counter() - begun) * 1000)
print("result", *times[warm:], flush=True)
dist.barrier()
dist.destroy_process_group()
