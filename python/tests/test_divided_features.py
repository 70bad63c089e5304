# also runs in: newest_libraries
"""Batch normalization, noise, autocast and the models of transformers under `mesh python`."""

import pytest
import torch
from divided.harness import assert_same, compare, run

pytest.importorskip("cloudpickle")

CONVOLUTIONS = """
import copy
model = nn.Sequential(nn.Conv2d(2, 4, 3), nn.BatchNorm2d(4), nn.ReLU(inplace=True), nn.Flatten(), nn.Linear(36, 3))
model.to(memory_format=torch.channels_last)
optimizer = torch.optim.SGD(model.parameters(), 0.1)

def in_parts(x):
    before, outputs, states = copy.deepcopy(model[1].state_dict()), [], []
    for part in x.split([4, 3]):
        buffers = {f"1.{name}": value.clone() for name, value in before.items() if name not in ("weight", "bias")}
        outputs.append(torch.func.functional_call(model, buffers, part))
        states.append(buffers)
    for name in states[0]:
        first, second = (state[name] for state in states)
        model.get_buffer(name).copy_((4 * first + 3 * second) / 7 if first.is_floating_point() else first)
    return torch.cat(outputs)

for step in range(6):
    x = torch.randn(7, 2, 5, 5).to(memory_format=torch.channels_last)
    loss = F.cross_entropy(FORWARD(x), torch.randint(3, (7,)))
    optimizer.zero_grad()
    event()
    loss.backward()
    optimizer.step()
    print(loss.item())
print(model.eval()(x).sum().item())
torch.save(model.state_dict(), "weights.pt")
"""


def test_local_batch_norm_gives_what_plain_pytorch_does_on_the_same_parts(tmp_path):
    expected = run(tmp_path / "alone", CONVOLUTIONS.replace("FORWARD", "in_parts"))
    actual = run(tmp_path / "divided", CONVOLUTIONS.replace("FORWARD", "model"), 1, {5: "kill"}, local_batch_norm=True)
    assert expected.error is None
    assert_same(expected, actual)
    assert actual.divided["Sequential in training"] == 6


DROPOUT = """
model = nn.Sequential(nn.Linear(1, 200, bias=False), nn.Dropout(0.5))
nn.init.ones_(model[0].weight)
masks = []
for step in range(3):
    model.zero_grad()
    out = model(torch.ones(3, 1))
    event()
    out.sum().backward()
    assert torch.equal(model[0].weight.grad.flatten(), out.sum(0))
    masks.append(out.detach())
torch.save(torch.cat(masks), "masks")
"""


def test_each_part_draws_its_own_dropout_which_its_gradient_follows_even_after_a_loss(tmp_path):
    result = run(tmp_path / "first", DROPOUT, 2, {1: "kill"})
    assert (result.error, result.whole) == (None, {})
    masks = torch.load(result.folder / "masks")
    assert len(masks.unique(dim=0)) == 9 and 0.9 < masks.mean() < 1.1
    assert torch.equal(masks, torch.load(run(tmp_path / "again", DROPOUT, 2, {1: "kill"}).folder / "masks"))


def test_each_call_has_new_dropout_if_the_script_computes_no_rows(tmp_path):
    result = run(tmp_path / "run", DROPOUT.replace("range(3)", "range(5)").replace("ones(3, 1)", "ones(4, 1)"), 1, own_share=0)
    assert (result.error, result.own_rows) == (None, [1, 1, 0, 0, 0])
    assert len(torch.load(result.folder / "masks").unique(dim=0)) == 20


def test_autocast_with_a_scaler_is_divided(tmp_path):
    source = """
    torch.set_default_dtype(torch.float32)
    model = nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.Linear(16, 3))
    optimizer, scaler = torch.optim.SGD(model.parameters(), 0.1), torch.amp.GradScaler("cpu", init_scale=2.0**10)
    for step in range(10):
        with torch.autocast("cpu", torch.float16):
            out = model(torch.randn(8, 8))
            loss = F.cross_entropy(out, torch.randint(3, (8,))) * (2**30 if step == 4 else 1)
        optimizer.zero_grad()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        print(out.dtype, loss.item(), int(scaler.get_scale()))
    """
    result = compare(tmp_path, source, tolerance=2 * torch.finfo(torch.float16).eps)
    assert (result.lines, result.whole) == ([], {})
    assert result.printed.endswith(" 512\n"), "the scaler has skipped one step"


TRANSFORMERS = """
import transformers
SMALL = dict(vocab_size=40, hidden_size=16, num_hidden_layers=2, num_attention_heads=2, intermediate_size=32)
T5 = dict(vocab_size=40, d_model=16, d_kv=8, d_ff=32, num_layers=2, dropout_rate=0.0, decoder_start_token_id=0)
model = MODEL.double().train()
for layer in model.modules():
    if isinstance(layer, nn.Dropout):
        layer.p = 0.0
optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 0.1)
for step in range(6):
    ids = torch.randint(1, 40, (6, 7))
    mask = torch.ones_like(ids)
    if step > 2:
        mask[step - 2, 4:] = 0
    output = model(input_ids=ids, attention_mask=mask, labels=LABELS, output_hidden_states=step > 3)
    optimizer.zero_grad()
    output.loss.backward()
    optimizer.step()
    print(type(output).__name__, list(output), output.loss.item(), output.logits[-1].std().item())
    print([tuple(state.shape) for state in output.get("hidden_states", ())])
torch.save(model.state_dict(), "weights.pt")
"""
TOKENS = "ids.masked_fill(mask == 0, -100)"
GPT2 = "transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=40, n_embd=16, n_layer=2, n_head=2))"
MODELS = {
    "BERT": ("transformers.BertForSequenceClassification(transformers.BertConfig(**SMALL))", "ids[:, 0] % 2"),
    "GPT-2": (GPT2, TOKENS),
    "Llama": ("transformers.LlamaForCausalLM(transformers.LlamaConfig(**SMALL))", TOKENS),
    "T5": ("transformers.T5ForConditionalGeneration(transformers.T5Config(**T5))", TOKENS),
    "LoRA": (
        f"__import__('peft').get_peft_model({GPT2}, __import__('peft').LoraConfig(task_type='CAUSAL_LM', fan_in_fan_out=True))",
        TOKENS,
    ),
}


@pytest.mark.parametrize("name", MODELS)
def test_a_model_of_transformers_is_divided_with_its_loss_and_its_cache(tmp_path, name):
    # The forks share these imports.
    pytest.importorskip("peft")
    pytest.importorskip("transformers.models.gpt2.modeling_gpt2")
    model, labels = MODELS[name]
    # These models compute their losses and some layers in float32.
    result = compare(tmp_path, TRANSFORMERS.replace("MODEL", model).replace("LABELS", labels), tolerance=1e-5)
    outermost = next(site for site in result.divided if "." not in site)
    # A first call may fill a cache, and so may the first one that asks for hidden states.
    assert result.divided[outermost] >= 4 and result.lines == []


LOGITS = """
import copy, io, pickle
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(2, 2), nn.Linear(2, 500)
    def forward(self, x, y):
        logits = self.last(self.first(x))
        return F.cross_entropy(logits, y), logits
model, other, kept = Net(), nn.Linear(500, 1), []
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(10):
    loss, logits = model(torch.randn(200, 2), torch.randint(500, (200,)))
    event()
    if step == 7:
        BEFORE
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(loss.item(), logits.shape, logits.dtype, logits.requires_grad)
    AFTER
torch.save([model.state_dict(), kept], "weights.pt")
"""
PART_BYTES = 100 * 500 * 8


def test_an_output_that_the_script_never_reads_stays_with_the_trainer(tmp_path):
    result = compare(tmp_path, LOGITS.replace("BEFORE", "pass").replace("AFTER", "pass"))
    assert result.whole == {} and result.received < PART_BYTES


@pytest.mark.parametrize(
    ("before", "after", "schedule"),
    [
        ("loss = loss + logits.square().mean()", "pass", None),
        ("loss = loss + logits.square().mean()", "pass", {7: "kill"}),
        ("loss = loss + other(logits).mean()", "pass", None),
        ("loss = loss + logits[1:].mul_(2).mean() + logits.add_(1).std()", "pass", None),
        ("logits.register_hook(lambda g: 2 * g)", "pass", None),
        (
            "print(logits, logits.tolist()[-1][:2], logits.data.numpy()[-1, 0], pickle.loads(pickle.dumps(logits)).sum().item())",
            "pass",
            None,
        ),
        ("pass", "if step == 7: print(logits.argmax(1).sum(), torch.vmap(torch.tanh)(logits).sum().item())", None),
        ("pass", "kept.append(logits)", None),
    ],
)
def test_an_output_that_the_script_reads_later_has_the_values_of_its_call(tmp_path, before, after, schedule):
    source = LOGITS.replace("BEFORE", before).replace("AFTER", after).replace("print(logits,", "print(str(logits).split('grad_fn')[0],")
    assert compare(tmp_path, source, schedule=schedule).divided["Net in training"] >= 8


def test_a_script_without_rows_gets_its_loss_and_reads_its_logits_later(tmp_path):
    result = compare(tmp_path, LOGITS.replace("BEFORE", "loss = loss + logits.square().mean()").replace("AFTER", "pass"), 2, own_share=0)
    assert result.own_rows[:8] == [1, 1] + 6 * [0]


def test_a_script_without_rows_gets_the_cache_of_a_language_model(tmp_path):
    pytest.importorskip("transformers.models.gpt2.modeling_gpt2")
    result = compare(
        tmp_path,
        TRANSFORMERS.replace("MODEL", GPT2).replace("LABELS", TOKENS).replace("(6)", "(12)").replace("step - 2", "step % 6"),
        tolerance=1e-5,
        own_share=0,
    )
    assert result.lines == [] and 0 in result.own_rows
