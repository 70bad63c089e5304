"""The outer rules of async-diloco and decoupled-diloco as their papers state them. It reads one case as JSON, and prints the final model.

Trainer i takes steps of SGD on the loss (x - minima[i])² / 2.
"""

import json
import sys

import numpy as np

case = json.load(sys.stdin)
minima, rate, lr, beta = np.array(case["minima"]), case["rate"], case["outer-lr"], case["outer-momentum"]
model, momentum = np.zeros(minima.shape[1]), np.zeros(minima.shape[1])
replicas = np.zeros(minima.shape)

if case["strategy"] == "async-diloco":
    # `arrivals` lists the trainers in the order of their pushes.
    size, buffer = len(minima), np.zeros_like(model)
    for t, trainer in enumerate(case["arrivals"]):
        local = replicas[trainer].copy()
        for _ in range(case["h"]):
            local -= rate * (local - minima[trainer])
        gradient = replicas[trainer] - local
        buffer += gradient
        if (t + 1) % size == 0:
            momentum = beta * momentum + buffer / size
            model -= lr * (beta * momentum + gradient / size)
            buffer[:] = 0
        else:
            model -= lr * gradient / size
        replicas[trainer] = model
else:
    # `rounds` lists how many steps each trainer takes before each round. The fragments take turns.
    fragments = np.array_split(np.arange(len(model)), case["fragments"])
    steps = np.zeros((len(fragments), len(minima)))
    for number, counts in enumerate(case["rounds"]):
        for trainer, count in enumerate(counts):
            for _ in range(count):
                replicas[trainer] -= rate * (replicas[trainer] - minima[trainer])
        steps += counts
        own, part = steps[number % len(fragments)], fragments[number % len(fragments)]
        tokens = own * case["tokens"]
        gradient = np.average(model[part] - replicas[:, part], axis=0, weights=tokens * tokens / np.maximum(own, 1))
        momentum[part] = beta * momentum[part] + gradient
        model[part] -= lr * (gradient + beta * momentum[part])
        replicas[:, part] = model[part]
        own[:] = 0

print(json.dumps(model.tolist()))
