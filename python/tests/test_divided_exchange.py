# also runs in: oldest_libraries
"""What crosses the script's link under `mesh python`. Each result is compared with plain Python's."""

import pytest
import torch
from divided.harness import compare

from gradmesh_engine.spread.copies.buckets import BucketForm
from gradmesh_engine.spread.exchange.gradients import Piece, gradient_pieces, gradients_in, packed, sum_of

pytest.importorskip("cloudpickle")

# The middle layer is larger than a piece.
LOOP = """
model = nn.Sequential(nn.Linear(4, 900), nn.Tanh(), nn.Linear(900, 900), nn.Tanh(), nn.Linear(900, 3))
optimizer = torch.optim.SGD(model.parameters(), 0.02, momentum=0.5)
{before}
for batch in range({batches}):
    x = torch.randn(18, 4)
    {during}
    loss = F.cross_entropy(model(x), torch.randint(3, (18,)))
    event()
    {backward}
    event()
    print(loss.item())
    {after}
    if {updates}:
        optimizer.step()
        optimizer.zero_grad({zeroing})
print([p.grad is None or p.grad.norm().item() for p in model.parameters()])
torch.save(model.state_dict(), "weights.pt")
"""
WEIGHT_BYTES = 8 * (5 * 900 + 901 * 900 + 901 * 3)


def loop(batches=6, updates="True", before="", during="", backward="loss.backward()", after="", zeroing=""):
    return LOOP.format(**locals())


def test_the_link_carries_as_much_for_eight_trainers_as_for_one(tmp_path):
    one, eight = (compare(tmp_path / str(count), loop(), count) for count in (1, 8))
    assert (eight.whole, eight.lines) == ({}, [])
    assert 6 * WEIGHT_BYTES < one.sent < 6.1 * WEIGHT_BYTES
    # The rest are the rows, and the folded results of the trials.
    assert eight.sent < 1.01 * one.sent and eight.received < 1.01 * one.received


def test_frozen_weights_cross_the_link_once_for_all_trainers(tmp_path):
    result = compare(tmp_path, loop(before="model[2].requires_grad_(False)"), 3)
    assert result.whole == {} and result.sent < 1.1 * WEIGHT_BYTES


@pytest.mark.parametrize("schedule", [{4: "kill"}, {5: "kill"}, {4: "kill last", 7: "join"}, {2: "kill last", 6: "kill", 8: "join"}])
def test_a_chain_that_loses_a_member_costs_no_result(tmp_path, schedule):
    result = compare(tmp_path, loop(8, during="x.requires_grad_()", after="print(x.grad.norm().item())"), 3, schedule=schedule)
    assert result.lines == [] and result.divided["Sequential in training"] >= 6


@pytest.mark.parametrize("trainers", [1, 3])
def test_accumulated_gradients_cross_once_in_a_step(tmp_path, trainers):
    result = compare(tmp_path, loop(16, "batch % 4 == 3"), trainers)
    # The first step shows how many passes a step has.
    assert result.whole == {} and result.received < (4 + 3.1) * WEIGHT_BYTES


@pytest.mark.parametrize(
    "edits",
    [
        {"batches": 11},
        {"updates": "batch % 3 == 2 or batch == 7"},
        {"after": "if batch > 5: print(model[2].weight.grad.norm().item())"},
        {"after": "if batch == 7: model[2].weight.grad = None"},
        {"after": "if batch == 7: model.zero_grad()"},
        {"after": "if batch == 7: print(nn.utils.clip_grad_norm_(model.parameters(), 0.1).item())"},
        {"after": "if batch == 7: model.float().double()"},
        {"after": "if batch == 7: model[2].weight.register_hook(lambda gradient: 2 * gradient)"},
        {"after": "if batch == 7: model[4].bias.register_post_accumulate_grad_hook(lambda _: print(model[0].bias._grad is None))"},
        {"after": "if batch == 7: model[2].requires_grad_(False)"},
        {
            "after": "kept = kept or [p.grad for p in model.parameters()]; print(kept[2].norm().item())",
            "before": "kept = []",
            "zeroing": False,
        },
        {"backward": "print(torch.autograd.grad(loss, model[2].bias)[0].norm().item()) if batch in (7, 10) else loss.backward()"},
        {"backward": "loss.backward(inputs=[model[0].weight] if batch == 7 else None)"},
        {"backward": "loss.backward(scale); scale.mul_(1.1)", "before": "scale = torch.tensor(1.0)"},
        {"backward": "(loss + model(x.flip(0)).square().mean()).backward()"},
        {"during": "x.requires_grad_()", "after": "print(x.grad.norm().item())"},
    ],
    ids=lambda edits: "{}={}".format(*next(iter(edits.items())))[:70],
)
@pytest.mark.parametrize("schedule", [None, {13: "kill"}, {14: "kill last"}], ids=["steady", "lost after a pass", "lost before one"])
def test_a_script_that_leaves_its_rhythm_finds_the_whole_gradient(tmp_path, edits, schedule):
    source = loop(**{"batches": 12, "updates": "batch % 3 == 2", **edits}).replace("900", "60")
    # One edit rounds the gradients to float32.
    tolerance = 1e-6 if "float()" in edits.get("after", "") else 1e-9
    result = compare(tmp_path, source, 2, tolerance, schedule=schedule)
    # A call that loses a trainer in its forward pass is computed whole.
    assert result.whole.total() <= (schedule is not None)


def test_the_unused_rows_of_an_embedding_send_no_gradient(tmp_path):
    source = loop(during="x = torch.randint(80_000, (18,))", before="model[0] = nn.Embedding(80_000, 8); optimizer.add_param_group(NEW)")
    result = compare(tmp_path, source.replace("900", "8").replace("NEW", "{'params': model[0].parameters()}"), 2)
    assert result.whole == {} and result.received < 80_000 * 8 * 8 / 10


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
def test_the_gradients_of_few_rows_are_added_without_the_others(dtype):
    gradient = torch.zeros(4000, 64, dtype=dtype)
    # The first piece has too many rows to leave any out.
    gradient[:700], gradient[[1000, 2500, 3999]] = torch.randn(700, 64, dtype=dtype), 1
    form = BucketForm(7, [0], piece_rows=1000, pieces=4)
    found = gradients_in(form, [gradient], list(map(packed, gradient_pieces(form, [gradient]))), may_be_sparse=True)
    assert found[0].values().shape == (1003, 64) and torch.equal(found[0].to_dense(), gradient)
    assert torch.equal(sum_of(found, found)[0], 2 * gradient)


@pytest.mark.parametrize("bit", [0, 15])
def test_one_low_bit_keeps_a_gradient_in_float32(bit):
    gradient = torch.randn(256, 200).bfloat16().float()
    gradient.view(torch.int32)[-1, -1] |= 1 << bit
    assert torch.equal(packed(Piece(7, 0, None, gradient.clone())).vector_for([gradient]), gradient.flatten())


@pytest.mark.parametrize(("dtype", "share"), [(torch.bfloat16, 0.5), (torch.float16, 0.5), (torch.float32, 1)])
def test_empty_bits_are_left_out_without_loss(dtype, share):
    gradient = torch.randn(300, 200).to(dtype).float()
    gradient[0] = 0
    piece = packed(Piece(7, 0, None, gradient.clone()))
    assert piece.values.nbytes == share * gradient.nbytes and torch.equal(piece.vector_for([gradient]), gradient.flatten())
