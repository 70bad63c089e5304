"""The PyTorch side of bench/methods.ts. It prints the milliseconds of each update as JSON.

Usage: methods.py METHOD SHAPES THREADS STEPS, where METHOD is muon, muon-float32 or demo, and SHAPES is a JSON list.
"""

import json
import math
import sys
import time

import torch

method, shapes, threads, steps = sys.argv[1], json.loads(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4])
torch.set_num_threads(threads)
parameters = [torch.nn.Parameter(torch.randn(shape)) for shape in shapes]
for parameter in parameters:
    parameter.grad = torch.randn_like(parameter)


def muon():
    if method == "muon-float32":
        # Muon has no option for its precision. On a processor without bfloat16 instructions, float32 is much faster.
        torch.Tensor.bfloat16 = torch.Tensor.clone
    matrices = torch.optim.Muon([p for p in parameters if p.ndim == 2], weight_decay=0, adjust_lr_fn="match_rms_adamw")
    vectors = torch.optim.AdamW([p for p in parameters if p.ndim == 1], weight_decay=0)
    return lambda: (matrices.step(), vectors.step())


def cosine_basis(length):
    n = max(d for d in range(1, 65) if length % d == 0)
    basis = torch.cos(math.pi * torch.arange(n)[:, None] * (2 * torch.arange(n) + 1) / (2 * n)) * math.sqrt(2 / n)
    basis[0] /= math.sqrt(2)
    return basis


def demo():
    """One rank's arithmetic with the default options. As in the authors' code, it inverts both its own coefficients and the mean."""
    matrices = [p.view(-1, p.shape[-1]) for p in parameters]
    states = [(torch.zeros_like(w), cosine_basis(w.shape[0]), cosine_basis(w.shape[1])) for w in matrices]

    @torch.no_grad()
    def step():
        for parameter, (momentum, left, right) in zip(parameters, states, strict=True):
            momentum.mul_(0.999).add_(parameter.grad.view_as(momentum), alpha=1e-3)
            chunks = momentum.view(-1, len(left), momentum.shape[1] // len(right), len(right)).transpose(1, 2)
            coefficients = (left @ chunks @ right.T).flatten(2)
            indices = coefficients.abs().topk(min(32, coefficients.shape[2]), sorted=False).indices
            values = coefficients.gather(2, indices)
            own = torch.zeros_like(coefficients).scatter_(2, indices, values)
            chunks.sub_(left.T @ own.view(chunks.shape) @ right)
            mean = torch.zeros_like(coefficients).scatter_reduce_(2, indices, values, "mean", include_self=False)
            direction = (left.T @ mean.view(chunks.shape) @ right).transpose(1, 2).reshape_as(parameter)
            parameter.add_(direction.sign_(), alpha=-1e-3)

    return step


update = demo() if method == "demo" else muon()
times = []
for _ in range(steps):
    started = time.perf_counter()
    update()
    times.append(1000 * (time.perf_counter() - started))
print(json.dumps(times))
