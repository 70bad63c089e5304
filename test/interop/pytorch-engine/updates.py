"""Repeats steps of the trainer's own optimizers with those for a device. The argument is a JSON file with the steps and their results."""

import json
import sys
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).parents[3] / "python"))
from gradmesh_engine.model.tensors import lay_out
from gradmesh_engine.model_file.optimizers import JobOptimizer, Update

cases = json.loads(Path(sys.argv[1]).read_text())
for case in cases:
    weights, state = torch.tensor(case["initial"]), torch.zeros(len(case["state"]))
    optimizer = JobOptimizer(case["spec"], lay_out([("a", weights[:2]), ("b", weights[2:])]))
    for rate, gradients, usage in case["steps"]:
        optimizer.apply(weights, torch.tensor(gradients, dtype=torch.float32), state, Update(rate, 0.25, usage=usage))
    expected = torch.tensor(case["parameters"]), torch.tensor(case["state"], dtype=torch.float32)
    torch.testing.assert_close((weights, state), expected, rtol=1e-4, atol=1e-5, msg=lambda text, case=case: f"{case['spec']}: {text}")
print(len(cases), "optimizers agree")
