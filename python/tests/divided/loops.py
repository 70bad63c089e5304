"""Composes hand-written training loops from traits. Every call of such a loop's model must be divided."""

import random

LAYOUTS = ["batch first", "time first", "carried state", "flattened"]
LOSSES = ["outside", "mean inside", "tokens inside", "masked inside", "sum inside", "class weights inside"]
OUTPUTS = ["tuple", "dict", "dataclass"]
UPDATES = ["sgd", "adamw", "data", "assigned data"]
FLAGS = [
    *("teacher", "adversarial input", "accumulation", "checkpointing", "reentrant", "frozen", "unfreezing", "annealed attribute"),
    *("annealed global", "evaluation", "tied", "clipping", "keywords", "critic", "compiled", "average", "unused head", "kept losses"),
]


def traits_for(seed):
    draw = random.Random(seed)
    choices = [options[(seed // step) % len(options)] for options, step in ((LAYOUTS, 1), (LOSSES, 2), (OUTPUTS, 1), (UPDATES, 3))]
    return {*choices, *(flag for flag in FLAGS if draw.random() < 0.3)}


def schedule_for(seed):
    """A loop has two events in each of its 12 batches: one between the passes, and one after them."""
    draw = random.Random(f"schedule {seed}")
    return dict(
        zip(sorted(draw.sample(range(2, 22), 4)), draw.choice([["kill", "join"] * 2, ["kill", "kill", "join", "join"]]), strict=True)
    )


def source_for(traits):
    def only(trait, text, otherwise=""):
        return text if trait in traits else otherwise

    is_batch_first = "batch first" in traits
    loss = next(code for trait, code in LOSS_CODE.items() if trait in traits)
    # Such a call stays whole, which test_divided_traps.py tests.
    is_reentrant = "reentrant" in traits and not {"compiled", "unfreezing"} <= traits
    block = only("checkpointing", f"checkpoint(self.block, h, use_reentrant={is_reentrant})", "self.block(h)")
    packed = next(code for trait, code in OUTPUT_CODE.items() if trait in traits)
    call = "net(tokens=x, labels=y, shift=shift, state=state)" if "keywords" in traits else "net(x, y, shift, state)"
    return f"""
import copy, dataclasses
from torch.utils.checkpoint import checkpoint
V, H, T, TEMPERATURE = 11, 8, 6, 1.0
CLASS_WEIGHTS = torch.rand(V) + 0.5

@dataclasses.dataclass
class Output:
    logits: torch.Tensor
    loss: torch.Tensor | None
    state: tuple

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.rnn = nn.Embedding(V, H), nn.LSTM(H, H, 2, batch_first={is_batch_first})
        self.block = nn.Sequential(nn.LayerNorm(H), nn.Linear(H, H), nn.GELU())
        self.head, self.gain = nn.Linear(H, V), 1.0
        {only("tied", "self.head.weight = self.embedding.weight")}
        {only("unused head", "self.other = nn.Linear(H, 2)")}

    def forward(self, tokens, labels, shift, state):
        h, state = self.rnn(self.embedding(tokens) + shift, state)
        logits = self.head(h + self.gain * {block}) / TEMPERATURE
        flat, targets = logits.reshape(-1, V), labels.reshape(-1)
        loss = {loss}
        {only("flattened", "logits = flat")}
        return {packed}

def run(net, x, y, shift, state):
    output = {call}
    return output if isinstance(output, tuple) else (output if isinstance(output, dict) else vars(output)).values()

def batch(rows):
    x, y = torch.randint(V, (2, rows, T))
    if {not {"outside", "mean inside"} & traits} and step > 2:
        y[torch.arange(T) > torch.randint(T, (rows, 1))] = -100
    shift = torch.randn(rows, T, H) / 10
    return [t if {is_batch_first} else t.transpose(0, 1).contiguous() for t in (x, y, shift)]

model, teacher, critic = Net(), Net().eval().requires_grad_(False), nn.Sequential(nn.Linear(V, H), nn.Tanh(), nn.Linear(H, 1))
average = copy.deepcopy(model).eval()
{only("frozen", "model.rnn.requires_grad_(False)")}
net = {only("compiled", "torch.compile(model, backend='eager')", "model")}
optimizer = torch.optim.{only("adamw", "AdamW(model.parameters(), 0.01, eps=1e-4)", "SGD(model.parameters(), 0.05, momentum=0.5)")}
critic_optimizer = torch.optim.SGD(critic.parameters(), 0.1)
state, total = None, 0
for step in range(12):
    rows = {only("carried state", "6", "5 if step % 4 == 3 else 6")}
    x, y, shift = batch(rows)
    {only("adversarial input", "shift.requires_grad_()")}
    {only("annealed attribute", "model.gain = step / 10")}
    {only("annealed global", "TEMPERATURE = 2 / (1 + step)")}
    {only("unfreezing", "model.embedding.requires_grad_(step > 4); model.rnn.requires_grad_(step > 7)")}
    logits, loss, new_state = run(net, x, y, shift, state)
    if loss is None:
        loss = F.cross_entropy(logits.reshape(-1, V), y.reshape(-1))
    if {"teacher" in traits}:
        with torch.no_grad():
            target, _, _ = run(teacher, x, y, shift, None)
        loss = loss + F.mse_loss(logits, target)
    if {"critic" in traits}:
        critic_optimizer.zero_grad()
        (critic(logits.detach()).mean() - critic(torch.ones_like(logits)).mean()).backward()
        critic_optimizer.step()
        loss = loss - critic(logits).mean()
    {only("carried state", "state = tuple(part.detach() for part in new_state)")}
    event()
    loss.backward()
    event()
    total = total + {only("kept losses", "loss", "loss.item()")}
    print(step, loss.item(), float(logits.argmax(-1).sum()), tuple(logits.shape), {only("adversarial input", "shift.grad.norm().item()")})
    if {only("accumulation", "step % 3 == 2", "True")}:
        {only("clipping", "nn.utils.clip_grad_norm_(model.parameters(), 0.5)")}
        for p in model.parameters() if {bool({"data", "assigned data"} & traits)} else []:
            if p.grad is not None:
                {only("data", "p.data.add_(p.grad, alpha=-0.05)", "p.data = p.data - 0.05 * p.grad")}
        {"" if {"data", "assigned data"} & traits else "optimizer.step()"}
        print([p.grad is None for p in model.parameters()])
        model.zero_grad()
        for mean, p in zip(average.parameters(), model.parameters()):
            mean.data.lerp_(p.data, 0.3)
    if {"evaluation" in traits} and step % 4 == 1:
        model.eval()
        with torch.{"inference_mode" if "clipping" in traits else "no_grad"}():
            scores, mean, _ = run({only("average", "average", "net")}, *batch(7), None)
            print(scores.std().item(), None if mean is None else mean.item())
        model.train()
print(float(total), torch.rand(()).item())
torch.save([model.state_dict(), critic.state_dict()], "weights.pt")
"""


LOSS_CODE = {
    "outside": "None",
    "mean inside": "(F.cross_entropy(flat, targets, reduction='none') + flat.logsumexp(1) / 100).mean() + self.head.weight.square().mean()",
    "tokens inside": "F.cross_entropy(flat, targets, label_smoothing=0.1 * (self.gain < 0))",
    "masked inside": "F.cross_entropy(flat, targets, reduction='none').sum() / (targets >= 0).sum().clamp(min=1)",
    "sum inside": "F.cross_entropy(flat, targets, reduction='sum') / 30",
    "class weights inside": "F.cross_entropy(flat, targets, weight=CLASS_WEIGHTS)",
}
OUTPUT_CODE = {
    "tuple": "logits, loss, state",
    "dict": "{'logits': logits, 'loss': loss, 'state': state}",
    "dataclass": "Output(logits, loss, state)",
}
