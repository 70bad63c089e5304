"""When the first trial of `mesh python` runs, how much it computes, and what the link learns."""

import pytest
from divided.harness import compare
from divided.small_loop import loop

from gradmesh_engine.spread.checks import trial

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


def test_the_trial_runs_beside_the_first_backward_pass(tmp_path):
    run = compare(tmp_path, loop("pass"), is_forced=False, schedule={0: "await trials"})
    assert (run.whole.total(), run.divided.total()) == (1, 9)


def test_the_link_learns_the_calls_of_a_step_and_the_time_of_a_divided_loss(tmp_path):
    two_losses = "F.cross_entropy(out, y) + F.cross_entropy(model(x / 2, y), y)"
    for classes in (3, 20_000):
        source = loop("pass", before=f"model.last = nn.Linear(6, {classes})", loss=two_losses, steps=5)
        report = compare(tmp_path / str(classes), source).last_calls
        assert (report["callsPerStep"], report["rowSeconds"] > 0) == (2, classes > 3)
