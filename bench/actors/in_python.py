"""The program of `npm run bench -- actors --parts python`.

Its arguments are `start` or `all`, and for Ray the head's address and this host's. It prints the medians in milliseconds.
"""

import hashlib
import json
import sys
import time
from collections.abc import Callable
from typing import Any

TINY_INPUTS = 20_000
KEYS = 100
ITERATIONS = 100_000


def increment(n: int) -> int:
    return n + 1


def derive(n: int) -> bytes:
    return hashlib.pbkdf2_hmac("sha256", str(n).encode(), b"salt", ITERATIONS)


class Echo:
    def echo(self, value: Any) -> Any:
        return value


def with_gradmesh() -> tuple[Callable[..., list[Any]], Callable[[], Any]]:
    """Returns a map, and a function that returns the method of a new actor on the other host."""
    import gradmesh

    return lambda f, inputs: list(gradmesh.function(f).map(inputs)), lambda: gradmesh.actor(where={"host": "server"})(Echo).at("a").echo


def with_ray(head: str, address: str) -> tuple[Callable[..., list[Any]], Callable[[], Any]]:
    import ray

    def start_actor() -> Any:
        actor = ray.remote(num_cpus=0, resources={"server": 0.01})(Echo).remote()
        return lambda value: ray.get(actor.echo.remote(value))

    ray.init(address=head, _node_ip_address=address)
    functions = {f: ray.remote(f) for f in (increment, derive)}
    return lambda f, inputs: ray.get([functions[f].remote(n) for n in inputs]), start_actor


def median_ms(rounds: int, work: Callable[[], Any], is_right: Callable[[Any], bool]) -> float:
    times = []
    for _ in range(rounds):
        started = time.perf_counter()
        result = work()
        times.append(1000 * (time.perf_counter() - started))
        assert is_right(result)
    return sorted(times)[rounds // 2]


def main(part: str, *addresses: str) -> None:
    mapped, start_actor = with_ray(*addresses) if addresses else with_gradmesh()
    assert mapped(increment, [1]) == [2]
    print("ready", flush=True)
    if part == "start":
        return
    import numpy as np

    echo, array = start_actor(), np.arange(25_000_000, dtype=np.int32)
    # Both hosts start their workers.
    mapped(derive, range(KEYS))
    rows: dict[str, tuple[int, Callable[[], Any], Callable[[Any], bool]]] = {
        "tiny": (1, lambda: mapped(increment, range(TINY_INPUTS)), lambda sums: sums == list(range(1, TINY_INPUTS + 1))),
        "small": (3000, lambda: echo(bytes(100)), lambda value: value == bytes(100)),
        "compute": (3, lambda: mapped(derive, range(KEYS)), lambda keys: keys[-1] == derive(KEYS - 1)),
        "large": (7, lambda: echo(array), lambda value: np.array_equal(value, array)),
    }
    times = {}
    for name, row in rows.items():
        times[name] = median_ms(*row)
        print(f"{name}: {times[name]:.2f} ms", flush=True)
    print(json.dumps(times))


main(*sys.argv[1:])
