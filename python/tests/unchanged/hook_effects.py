"""Writes scripts whose hooks change the weights, the gradients, a buffer, the random generators or the batch."""

import inspect

from .case import Case

# Each is the body of a function of `model`. Repeating or omitting a call changes the result.
EFFECTS = {
    "weights": "next(model.parameters()).data.mul_(0.99)",
    "gradients": "[own.grad.mul_(0.9) for own in model.parameters() if own.grad is not None]",
    "buffer": "model.calls.data.add_(1)",
}
DRAWS = {
    "noise": "next(model.parameters()).data.add_(torch.randn(()) / 10)",
    "seed": "torch.manual_seed(5)",
    "NumPy's noise": "next(model.parameters()).data.add_(numpy.random.rand() / 10)",
}

_LIGHTNING = """
import numpy
numpy.random.seed(0)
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
    if hasattr(Module, name):
        setattr(Module, name, hook_of_module(name))
module = Module()
module.register_buffer("calls", torch.zeros(()))
dataset = TensorDataset(*dataset[: 16 * {accumulation}])
train(module, callbacks=[Hooks()], max_epochs=2, accumulate_grad_batches={accumulation}, enable_model_summary=False)
"""
_TRAINER = """
import numpy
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
del classes[8 * {accumulation} :]
options = dict(eval_strategy="epoch", save_strategy="epoch", gradient_accumulation_steps={accumulation}, disable_tqdm=True)
train(model=Classifier(), data=classes, callbacks=[Changes()], **options)
"""


def hooks_of(program):
    """Returns the hooks that the installed library may call while it trains."""
    if program == "hf":
        from transformers import TrainerCallback

        return [name for name in vars(TrainerCallback) if name.startswith("on_") and name not in ("on_predict", "on_push_begin")]
    from pytorch_lightning import Callback, LightningModule

    names = {name for kind in (Callback, LightningModule) for name, _ in inspect.getmembers(kind, inspect.isfunction)}
    others = {"setup", "teardown", "backward", "optimizer_step", "optimizer_zero_grad", "lr_scheduler_step", "configure_gradient_clipping"}
    others.add("transfer_batch_to_device")
    unused = ("on_test", "on_predict", "on_exception", "on_load")
    return sorted({name for name in names if name.startswith("on_") and not name.startswith(unused)} | others)


def script_with(program, hooks, effect, accumulation):
    template = _TRAINER if program == "hf" else _LIGHTNING
    return Case(program, template.format(effect=(EFFECTS | DRAWS)[effect], hooks=hooks, accumulation=accumulation)).script()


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
BATCH_HOOKS = {
    "callback": "callbacks.append(type('Editing', (lightning.Callback,), dict(on_train_batch_start=lambda _, *args: on_start(*args)))())",
    "module": "Module.on_train_batch_start = torch.no_grad()(lambda self, batch, index: on_start(None, self, batch, index))",
    "partial function": "callbacks.append(lightning.callbacks.LambdaCallback(on_train_batch_start=functools.partial(on_start)))",
    **{
        name: f"Module.{name} = lambda self, batch, *_: edit(batch, self.global_step)"
        for name in ("on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer")
    },
}
_BATCHES = """
import dataclasses, functools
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
def edit(batch, index):
    {edit}
    return batch
def on_start(trainer, module, batch, index):
    edit(batch, index)
callbacks = []
{hook}
Module.training_step = lambda self, batch, index: self.loss([{x}, {y}])
Module.train_dataloader = lambda self: DataLoader({data}, collate_fn=collate)
class Stream(torch.utils.data.IterableDataset):
    def __len__(self):
        return len(dataset)
    def __iter__(self):
        return iter(dataset)
train(callbacks=callbacks, max_epochs=2, limit_val_batches=0, accumulate_grad_batches={accumulation})
"""


def script_editing(container, edit, accumulation=1, is_stream=False, hook="callback"):
    made, x, y = CONTAINERS[container]
    data = "Stream(), 8" if is_stream else "dataset, 8, shuffle=True"
    lines = _BATCHES.format(
        container=made, x=x, y=y, edit=EDITS[edit].format(x=x, y=y), accumulation=accumulation, data=data, hook=BATCH_HOOKS[hook]
    )
    return Case("lightning", lines).script()
