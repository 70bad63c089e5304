"""When the first trial of `mesh python` runs, how much it computes, and what the link learns."""

import pytest
import torch
from divided.harness import compare
from divided.small_loop import loop

from gradmesh_engine.spread.checks import trial
from gradmesh_engine.spread.copies.buckets import checksum_of

pytest.importorskip("cloudpickle")

MANY_ROWS = "x, y = torch.randn(24, 5), torch.randint(3, (24,))"
# It changes no value, and sends each row's gradient to the next row too.
SHIFTED_GRADIENTS = "h = h + (lambda shifted: shifted - shifted.detach())(torch.cat([h[1:], h[:1]]))"
CLIPPING = """
class Own(torch.autograd.Function):
    forward = staticmethod(lambda ctx, h: h.clone())
    backward = staticmethod(lambda ctx, g: g / g.norm() if len(g) > 4 else g)
"""


def test_the_gradients_of_a_large_batch_are_compared_for_a_few_rows(tmp_path):
    def note_backward_passes():
        gradients_of = trial.gradients_of

        def noting(subject, outputs, leaves, layout, scale):
            with open(tmp_path / "rows", "a") as file:
                file.write(f"{len(outputs[0])} " if scale else "")
            return gradients_of(subject, outputs, leaves, layout, scale)

        trial.gradients_of = noting

    run = compare(tmp_path, loop("pass", during=MANY_ROWS), prepare_trainer=note_backward_passes)
    assert run.divided.total() == 10
    assert (tmp_path / "rows").read_text() == "4 4 "


@pytest.mark.parametrize(
    ("forward", "before"),
    [
        (SHIFTED_GRADIENTS, ""),
        (f"if len(h) > 4: {SHIFTED_GRADIENTS}", ""),
        ("h = Own.apply(h)", CLIPPING),
        ("h = h[torch.arange(len(h)) % 16]", ""),
    ],
    ids=["gradients", "gradients of many rows", "own backward pass", "outputs of many rows"],
)
def test_rows_that_interact_in_a_large_batch_keep_the_call_whole(tmp_path, forward, before):
    run = compare(tmp_path, loop(forward, before=before, during=MANY_ROWS))
    assert any("in training stays whole: its rows interact" in line for line in run.lines), run.lines


def test_the_trial_keeps_the_activations_of_only_the_compared_rows(tmp_path):
    forward = """
        doubled = h * 2
        h, memory, rows = doubled.sin(), StorageWeakRef(doubled.untyped_storage()), len(h)
        del doubled
        if os.getpid() != SCRIPT and rows == 24 and not memory.expired(): raise RuntimeError("it has kept them")
    """
    before = "from torch.multiprocessing.reductions import StorageWeakRef; SCRIPT = os.getpid()"
    run = compare(tmp_path, loop(forward, before=before, during=MANY_ROWS))
    assert (run.lines, run.divided.total()) == ([], 10)


def test_a_forward_pass_that_takes_a_gradient_is_divided_with_many_rows(tmp_path):
    run = compare(tmp_path, loop("h = h + torch.autograd.grad(h.sin().sum(), h, create_graph=True)[0]", during=MANY_ROWS))
    assert (run.lines, run.divided.total()) == ([], 10)


@pytest.mark.parametrize("rows", [2, 127, 128, 129, 145, 1031])
def test_a_checksum_notices_a_change_of_any_value_and_of_all_signs(rows):
    values = torch.randn(2 * 509 * rows + 3, generator=torch.Generator().manual_seed(rows))
    changed = [values.index_fill(0, torch.tensor(place), 7) for place in (*range(0, len(values), len(values) // 50), len(values) - 1)]
    assert not any(torch.equal(checksum_of(values), checksum_of(other)) for other in (*changed, -values, values.flip(0)))
    assert torch.equal(checksum_of(values), checksum_of(values.clone()))


def test_the_trial_runs_beside_the_first_backward_pass(tmp_path):
    run = compare(tmp_path, loop("pass"), is_forced=False, schedule={0: "await trials"})
    assert (run.whole.total(), run.divided.total()) == (1, 9)


def test_the_link_learns_the_calls_of_a_step_and_the_time_of_a_divided_loss(tmp_path):
    two_losses = "F.cross_entropy(out, y) + F.cross_entropy(model(x / 2, y), y)"
    for classes in (3, 20_000):
        source = loop("pass", before=f"model.last = nn.Linear(6, {classes})", loss=two_losses, steps=5)
        report = compare(tmp_path / str(classes), source).last_calls
        assert (report["callsPerStep"], report["rowSeconds"] > 0) == (2, classes > 3)
