"""Ray's side of `npm run bench -- actors`. Arguments: the head's address and this host's. Prints the medians in milliseconds."""

import json
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import ray
from ray.util import ActorPool


@ray.remote(num_cpus=0, resources={"server": 0.01})
class Echo:
    def echo(self, value: Any) -> Any:
        return value


def median_ms(rounds: int, work: Callable[[], Any]) -> float:
    times = []
    for _ in range(rounds):
        started = time.perf_counter()
        work()
        times.append(1000 * (time.perf_counter() - started))
    return statistics.median(times)


def echo_array() -> None:
    assert ray.get(actor.echo.remote(array))[-1] == 1


def map_with_pool() -> None:
    assert list(ActorPool(pool).map(lambda worker, n: worker.echo.remote(n), inputs)) == inputs


def map_at_once() -> None:
    assert ray.get([pool[n % len(pool)].echo.remote(n) for n in inputs]) == inputs


def start_actor() -> None:
    pool.append(Echo.remote())
    ray.get(pool[-1].echo.remote(1))


ray.init(address=sys.argv[1], _node_ip_address=sys.argv[2])
pool: list[Any] = []
cold = median_ms(5, start_actor)
del pool[2:]
actor = pool[0]
array = np.ones(25_000_000, np.float32)
inputs = list(range(10_000))
small = median_ms(3000, lambda: ray.get(actor.echo.remote(bytes(100))))
mapped = min(median_ms(1, map_with_pool), median_ms(3, map_at_once))
print(json.dumps({"small": small, "large": median_ms(7, echo_array), "mapped": mapped, "cold": cold}))
