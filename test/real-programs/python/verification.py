"""Compares the project in the working directory with itself as `mesh verify` does, and then with a form that has a late mistake.

It prints the two reports as its last line. The port runs on the stand-in of python/tests, so that the libraries are imported only once.
"""

import ast
import json
import sys
from pathlib import Path

import torch
from generated.verification import verify_port
from generated.warm_up import warm_up

# In the last 3 of 16 steps, the tensor with the largest gradient gets only half of it.
MISTAKE = """
from torch.optim.optimizer import register_optimizer_step_post_hook as _after_step
_updates = []
def _count(optimizer, *_):
    _updates.append(optimizer)
    if _updates.count(_updates[0]) == 13 and optimizer is _updates[0]:
        trained = [weight for group in optimizer.param_groups for weight in group["params"] if weight.grad is not None]
        max(trained, key=lambda weight: weight.grad.norm()).register_hook(lambda gradient: gradient / 2)
_after_step(_count)
"""

torch.set_num_threads(1)
warm_up()
script = Path("train.py").read_text()
sys.path.append(str(Path.cwd()))
for statement in ast.parse(script).body:
    if isinstance(statement, ast.Import | ast.ImportFrom):
        exec(ast.unparse(statement), {})
reports = [verify_port(original, script, project=Path.cwd(), adapts=True) for original in (script, MISTAKE + script)]
print("\n" + json.dumps(reports))
