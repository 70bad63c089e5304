"""A script's own generators keep their relations to each other and to their earlier numbers."""

import pytest
from local_job import train

SCRIPT = """
import torch, gradmesh
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
first, twin, later = (torch.Generator().manual_seed(0) for _ in range(3))
def draw(generator):
    return torch.rand(2, generator=generator).tolist()
draw(later)
job = gradmesh.attach(model, optimizer, check=False)
for _ in job.epochs(1):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(4, 1), 2)):
        {}
        for rows in step:
            {}
            model(rows).mean().backward()
        {}
        optimizer.step()
"""


def test_only_equal_generators_draw_equal_numbers():
    assert train(SCRIPT.format("", "assert draw(first) == draw(twin) != draw(later)", ""))[1] == []


@pytest.mark.parametrize(("save", "rewind"), [("first.manual_seed(0)",) * 2, ("state = first.get_state()", "first.set_state(state)")])
def test_a_generator_that_the_script_rewinds_repeats_its_numbers(save, rewind):
    script = SCRIPT.format(save, "noise = draw(first)", f"{rewind}; assert draw(first) == noise")
    assert train(script)[1] == []
    _, (warning,) = train(script, 2, acceptDifferences=True)
    assert "draws from the generator 'first'" in warning
