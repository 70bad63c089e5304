"""Ray's side of a map that computes. Arguments: the head's address, this host's, and those of compute-with-gradmesh.ts."""

import hashlib
import json
import statistics
import sys
import timeit

import ray

count, iterations, rounds = map(int, sys.argv[3:])
inputs = [str(n) for n in range(count)]


def derive(text: str) -> str:
    return hashlib.pbkdf2_hmac("sha256", text.encode(), b"salt", iterations).hex()


def in_a_loop() -> None:
    keys[:] = map(derive, inputs)


def as_tasks() -> None:
    assert ray.get([task.remote(text) for text in inputs]) == keys


ray.init(address=sys.argv[1], _node_ip_address=sys.argv[2])
task = ray.remote(derive)
keys: list[str] = []
runs = {"loop": (in_a_loop, rounds), "first": (as_tasks, 1), "map": (as_tasks, rounds)}
times = {name: 1000 * statistics.median(timeit.repeat(work, repeat=repeat, number=1)) for name, (work, repeat) in runs.items()}
print(json.dumps({**times, "digest": hashlib.sha256("".join(keys).encode()).hexdigest()}))
