"""Writes scripts whose hooks change the weights, the gradients, a buffer, the random generators or the batch."""

import inspect

from .case import Case

# Each is the body of a function of `model`. Repeating or omitting a call changes the result.
EFFECTS = {
    "weights": "next(model.parameters()).data.mul_(0.99)",
    "gradients": "[own.grad.mul_(0.9) for own in model.parameters() if own.grad is not None]",
    "buffer": "model.calls.data.add_(1)",
    "noise": "next(model.parameters()).data.add_(torch.randn(()) / 10)",
    "seed": "torch.manual_seed(5)",
}

_LIGHTNING = """
def effect(model):
    {effect}
class Hooks(lightning.Callback):
    pass
def hook_of_module(name):
    def hook(self, *args, **kwargs):
        effect(self)
        return getattr(lightning.LightningModule, name)(self, *args, **kwargs)
    return hook
for name in {hooks!r}:
    if hasattr(Hooks, name):
        setattr(Hooks, name, lambda self, trainer, module, *_, **__: effect(module))
    else:
        setattr(Module, name, hook_of_module(name))
module = Module()
module.register_buffer("calls", torch.zeros(()))
train(module, callbacks=[Hooks()], max_epochs=2, enable_model_summary=False)
"""
_TRAINER = """
def effect(model):
    {effect}
class Classifier(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.EmbeddingBag(16, 4), torch.nn.Linear(4, 2))
        self.register_buffer("calls", torch.zeros(()))
    def forward(self, input_ids, labels):
        return dict(loss=torch.nn.functional.cross_entropy(self.layers(input_ids), labels))
class Changes(TrainerCallback):
    pass
for name in {hooks!r}:
    setattr(Changes, name, lambda self, args, state, control, model, **_: effect(model))
train(model=Classifier(), data=classes, callbacks=[Changes()], eval_strategy="epoch", save_strategy="epoch", disable_tqdm=True)
"""


def hooks_of(program):
    """Returns the hooks that the installed library may call while it trains."""
    if program == "hf":
        from transformers import TrainerCallback

        return [name for name in vars(TrainerCallback) if name.startswith("on_") and name not in ("on_predict", "on_push_begin")]
    from pytorch_lightning import Callback, LightningModule

    names = {name for kind in (Callback, LightningModule) for name, _ in inspect.getmembers(kind, inspect.isfunction)}
    others = {"setup", "teardown", "backward", "optimizer_step", "optimizer_zero_grad", "lr_scheduler_step", "configure_gradient_clipping"}
    unused = ("on_test", "on_predict", "on_exception", "on_load")
    return sorted({name for name in names if name.startswith("on_") and not name.startswith(unused)} | others)


def script_with(program, hooks, effect):
    return Case(program, (_TRAINER if program == "hf" else _LIGHTNING).format(effect=EFFECTS[effect], hooks=hooks)).script()


# How a batch is made of `x` and `y`, and where it has them.
CONTAINERS = {
    "list": ("[x, y]", "batch[0]", "batch[1]"),
    "nested dictionary": ("{'inputs': {'x': x}, 'y': y, 'names': ['a'] * len(x)}", "batch['inputs']['x']", "batch['y']"),
    "dataclass": ("Record(x, y)", "batch.x", "batch.y"),
    "object": ("Plain(x, y)", "batch.x", "batch.y"),
    "object with slots": ("Slotted(x, y)", "batch.x", "batch.y"),
    "list with a table": ("[x, y, torch.ones(3)]", "batch[0]", "batch[1]"),
}
EDITS = {
    "assignment": "{x} = {x}.flip(1) * (1 + index)",
    "in place": "{x}.neg_()",
    "through NumPy": "{x}.numpy()[:, 0] *= -1",
    "across samples": "{x} = {x} - {x}.roll(1, 0) / 2",
    "fewer samples": "{x}, {y} = {x}[1:], {y}[1:]",
}
_BATCHES = """
import dataclasses
@dataclasses.dataclass
class Record:
    x: object
    y: object
class Plain:
    __init__ = Record.__init__
class Slotted:
    __slots__ = ("x", "y")
    __init__ = Record.__init__
def collate(rows):
    x, y = torch.utils.data.default_collate(rows)
    return {container}
class Editing(lightning.Callback):
    def on_train_batch_start(self, trainer, module, batch, index):
        {edit}
Module.training_step = lambda self, batch, index: self.loss([{x}, {y}])
Module.train_dataloader = lambda self: DataLoader({data}, collate_fn=collate)
class Stream(torch.utils.data.IterableDataset):
    def __len__(self):
        return len(dataset)
    def __iter__(self):
        return iter(dataset)
train(callbacks=[Editing()], max_epochs=2, accumulate_grad_batches={accumulation})
"""


def script_editing(container, edit, accumulation=1, is_stream=False):
    made, x, y = CONTAINERS[container]
    data = "Stream(), 8" if is_stream else "dataset, 8, shuffle=True"
    lines = _BATCHES.format(container=made, x=x, y=y, edit=EDITS[edit].format(x=x, y=y), accumulation=accumulation, data=data)
    return Case("lightning", lines).script()
