# also runs in: divided, oldest_libraries
"""`mesh python` computes less padding and sends less of the weights, with plain Python's results."""

import os
import random

import pytest
import torch
from divided.harness import compare, run

from gradmesh_engine.data.lengths import Sorting
from gradmesh_engine.spread.host import savings, sites

pytest.importorskip("cloudpickle")


@pytest.fixture(autouse=True)
def savings_always_pay(monkeypatch):
    monkeypatch.setattr(sites, "token_costs", lambda *_: Sorting(0))
    monkeypatch.setattr(savings, "_SLOW_BYTES_PER_SECOND", float("inf"))


TEXTS = """
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.head = nn.Embedding(50, 8), nn.Linear(8, 50)
        self.attention = nn.MultiheadAttention(8, 2, batch_first=True)
        self.ballast = nn.Parameter(torch.ones(80_000))
    def forward(self, ids, mask, labels):
        h = self.words(ids)
        h = h + self.attention(h, h, h, key_padding_mask={padding})[0]
        logits, pooled = self.head(h), (h * mask[..., None]).sum(1) / mask.sum(1, keepdim=True)
        return {output}
model, kept = Net(), []
optimizer = torch.optim.SGD(model.parameters(), 0.002)
for step in range(8):
    lengths = torch.randint(2, 14, (8, 1)).index_fill_(0, torch.randint(8, (2,)), 60)
    mask = (torch.arange(64) < lengths).long().flip([1] if {left} else [])
    ids = torch.randint(1, 50, (8, 64)) * mask
    labels = ids.masked_fill(mask == 0, -100)
    {during}
    out = model(ids, mask, labels)
    event()
    loss = {loss}
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(loss.item())
    {after}
torch.save([model.state_dict(), kept], "weights.pt")
"""
INSIDE = "F.cross_entropy(logits.flatten(0, 1), labels.flatten())"
DEFAULTS = {"padding": "mask == 0", "output": "pooled", "loss": "(out * torch.rand(8, 8)).sum()", "during": "", "after": "", "left": False}
WITH_LOGITS = {"output": f"{INSIDE}, logits", "loss": "out[0]"}
FREEZE = "model.ballast.requires_grad_(False)"
# Each has its edits, and the number of its eight calls that are trimmed.
PADDED = {
    "pooled": ({}, 8),
    "loss inside": (WITH_LOGITS, 8),
    "loss outside": ({"output": "logits", "loss": "F.cross_entropy(out.transpose(1, 2), labels)"}, 8),
    "mean outside": ({"output": "h", "loss": "((out * mask[..., None]).sum(1) / lengths).square().sum()"}, 8),
    "one position": ({"output": "h", "loss": "F.linear(out[:, 0 if mask[:, 0].all() else -1], model.head.weight).std()"}, 8),
    "mostly frozen": ({"output": "h", "loss": "(out * mask[..., None]).square().mean()", "during": FREEZE}, 8),
    "late read": (WITH_LOGITS | {"after": "if step == 4: kept.append(out[1].detach().clone()); print(out[1].std().item())"}, 5),
    "late gradient": (WITH_LOGITS | {"loss": "out[0] + (out[1].square().mean() if step == 4 else 0)"}, 5),
    "late write": ({"output": "h", "loss": "(out.mul_(2) if step == 4 else out).masked_fill(mask[..., None] == 0, 0).sum() / 99"}, 5),
    "late labels in the padding": (WITH_LOGITS | {"during": "labels = ids if step > 4 else labels"}, 5),
    "labels in the padding": (WITH_LOGITS | {"during": "labels = ids"}, 0),
    "no mask": ({"padding": "None"}, 0),
    "mean over all positions": ({"output": "h.mean(1)"}, 0),
    "slight use of the width": ({"output": "pooled * (1 + 1e-13 * h.shape[1])"}, 0),
}


@pytest.mark.parametrize("name", PADDED)
@pytest.mark.parametrize(("left", "trainers", "schedule"), [(False, 1, None), (True, 2, {7: "kill"})], ids=["right", "left and lost"])
def test_padding_is_left_out_only_where_it_has_no_effect(tmp_path, name, left, trainers, schedule):
    edits, trimmed = PADDED[name]
    result = compare(tmp_path, TEXTS.format(**DEFAULTS | edits | {"left": left}), trainers, schedule=schedule)
    assert (result.lines, result.whole, result.trimmed) == ([], {}, trimmed)


DECODER = """
import transformers
sizes = dict(vocab_size=50, n_embd=16, n_layer=1, n_head=2, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, bos_token_id=0, eos_token_id=0)
model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes)).train()
model.loss_type = "ForCausalLM"
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(8):
    lengths = torch.randint(2, 14, (8, 1)).index_fill_(0, torch.randint(8, (1,)), 64)
    mask = (torch.arange(64) < lengths).long().flip([1] if {left} else [])
    ids = torch.randint(1, 50, (8, 64)) * mask
    loss = model(input_ids=ids, attention_mask=mask, labels=ids.masked_fill(mask == 0, -100){more}).loss
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(loss.item())
torch.save(model.state_dict(), "weights.pt")
"""


@pytest.mark.parametrize(
    ("left", "more", "trimmed"),
    [(False, "", 8), (False, ", use_cache=False", 8), (True, "", 0), (True, ", position_ids=(mask.cumsum(1) - 1).clamp(min=0)", 8)],
    ids=["right", "without a cache", "positions that count the padding", "left"],
)
def test_the_padding_of_a_decoder_of_transformers_is_left_out(tmp_path, left, more, trimmed):
    pytest.importorskip("transformers.models.gpt2.modeling_gpt2")
    # The library computes its loss in float32.
    result = compare(tmp_path, DECODER.format(left=left, more=more), tolerance=1e-5)
    assert (result.lines, result.whole, result.trimmed) == ([], {}, trimmed)


FIRST = int(os.environ.get("GRADMESH_TEST_SEED", 0)) % 100_000
TRAITS = {
    "tied": ("        self.ballast =", "        self.head.weight = self.words.weight\n        self.ballast ="),
    "large table": ("nn.Embedding(50, 8), nn.Linear(8, 50)", "nn.Embedding(2100, 8), nn.Linear(8, 2100)"),
    "checkpointing": ("self.head(h),", "torch.utils.checkpoint.checkpoint(self.head, h, use_reentrant=False),"),
    "accumulation": (
        "    optimizer.zero_grad()\n    loss.backward()\n    optimizer.step()",
        "    loss.backward()\n    if step % 2: UPDATE",
    ),
    "evaluation": ("    print(loss.item())", "    with torch.no_grad(): print(loss.item(), len(model(ids, mask, labels)))"),
    "autocast": ("    out = model(ids,", "    with torch.autocast('cpu', torch.float16): out = model(ids,"),
}


@pytest.mark.parametrize("seed", range(FIRST, FIRST + (48 if os.environ.get("GRADMESH_TEST_ALL_CASES") else 6)))
def test_a_generated_loop_over_padded_texts_gives_plain_results(tmp_path, seed):
    draw = random.Random(seed)
    name, traits = draw.choice(list(PADDED)), [trait for trait in TRAITS if draw.random() < 0.4]
    source = TEXTS.format(**DEFAULTS | PADDED[name][0] | {"left": draw.random() < 0.5})
    for trait in traits:
        assert TRAITS[trait][0] in source
        source = source.replace(*TRAITS[trait]).replace("UPDATE", "optimizer.step(); optimizer.zero_grad()")
    # Autocast leaves float64 as it is.
    has_autocast = "autocast" in traits
    source = f"import torch.utils.checkpoint\ntorch.set_default_dtype(torch.float{32 if has_autocast else 64})\n{source}"
    print(name, traits)
    tolerance = 20 * torch.finfo(torch.float16).eps if has_autocast else 1e-9
    result = compare(tmp_path, source, 2, tolerance, schedule={draw.randrange(3, 8): "kill"})
    assert result.lines == [] and (result.trimmed > 0) == (PADDED[name][1] > 0)


WEIGHTS = """
torch.set_default_dtype(torch.float32)
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.layer, self.norm = nn.Embedding(4000, 64), nn.Linear(64, 4000), nn.LayerNorm(64)
        {tie}
    def forward(self, ids):
        out = self.layer(self.norm(self.words(ids))).float().square().mean((1, 2))
        return {output}
model = Net()
optimizer = torch.optim.AdamW(model.parameters(), 2e-5)
for step in range({steps}):
    with torch.autocast("cpu", torch.bfloat16, enabled={autocast}):
        out = model(torch.randint(4000, (6, 3)))
    event()
    optimizer.zero_grad()
    out.sum().backward()
    optimizer.step()
    print(out.tolist())
torch.save(model.state_dict(), "weights.pt")
"""
TABLE_BYTES = 4 * 4000 * 64
PLAIN = {"tie": "", "output": "out", "steps": 8, "autocast": True}


@pytest.mark.parametrize(
    ("edits", "tables"),
    [
        ({}, 0.3),
        ({"autocast": False}, 1.1),
        ({"tie": "self.layer.weight = self.words.weight"}, 1.1),
        ({"output": "out + (self.layer.weight.sum() + self.words.weight.sum() if step == 5 else 0)"}, 2.1),
        ({"autocast": "step != 5"}, 1.1),
    ],
)
@pytest.mark.parametrize("trainers", [1, 2])
def test_a_trainer_that_gets_less_of_the_weights_computes_the_same_bits(tmp_path, monkeypatch, edits, tables, trainers):
    short, saving = (run(tmp_path / str(steps), WEIGHTS.format(**PLAIN | edits | {"steps": steps}), trainers) for steps in (4, 8))
    monkeypatch.setattr(savings, "_MIN_BYTES", float("inf"))
    whole = run(tmp_path / "whole", WEIGHTS.format(**PLAIN | edits), trainers)
    assert saving.error is None and saving.sent - short.sent < 4 * tables * TABLE_BYTES
    # A call that uses more than the one before it is computed whole, which rounds otherwise.
    tolerance = 1e-3 if saving.whole else 0
    assert saving.whole.total() == ("output" in edits)
    torch.testing.assert_close(*(torch.load(each.folder / "weights.pt") for each in (saving, whole)), rtol=0, atol=tolerance / 10)
    assert tolerance or saving.printed == whole.printed


def test_texts_as_long_as_the_table_of_positions_are_trimmed(tmp_path):
    positions = "h = self.words(ids) * self.ballast[:64].view(1, 64, 1)[:, : ids.shape[1]]"
    source = TEXTS.format(**DEFAULTS).replace("h = self.words(ids)", positions).replace("(2,)), 60)", "(2,)), 63)")
    result = compare(tmp_path, source)
    assert (result.lines, result.whole, result.trimmed) == ([], {}, 8)


def test_a_trainer_is_judged_and_compared_without_a_second_copy_of_the_weights(tmp_path):
    schedule = dict.fromkeys(range(4), "await trials")
    result = run(tmp_path / "run", WEIGHTS.format(**PLAIN | {"steps": 4}), 1, schedule, is_forced=False)
    assert result.lines == [] and result.whole.total() < 4
    # The embedding counts for nothing, and the layer for half.
    assert 0.5 < result.trained_bytes[0] / TABLE_BYTES < 0.55
    assert 2 < result.sent / TABLE_BYTES < 3.5
