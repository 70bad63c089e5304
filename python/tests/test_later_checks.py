# also runs in: unchanged
"""An unchanged script gets the stock result or a message, also if the cause of a difference appears after its first step."""

import pytest
import torch
from generated.runner import Schedule, compare
from local_job import LocalJob
from unchanged.case import IGNORED, Case, slow

pytest.importorskip("transformers.trainer")
pytest.importorskip("pytorch_lightning")

BASELINE = """
import copy
class Gain(Module):
    def __init__(self):
        super().__init__()
        self.reference = copy.deepcopy(self.layers).requires_grad_(False)
    def loss(self, batch):
        gain = (self.layers(batch[0]) - self.reference(batch[0]))[:, 0]
        return torch.sigmoid(5 * (2 * batch[1] - 1) * (gain.mean().detach() - gain)).mean()
train(Gain())
"""
LATE_TERM = """
class Late(Module):
    def training_step(self, batch, index):
        torch.save(len(batch[0]), f"size-{self.global_step}.pt")
        return self.loss(batch) + (self.layers(batch[0]).mean(0).square().sum() if self.current_epoch > 0 else 0)
train(Late())
"""
SUMMED = """
Module.loss = lambda self, batch: nn.functional.cross_entropy(self.layers(batch[0]), batch[1], reduction="sum") / 8
train(Module(nn.BatchNorm1d(8)))
"""
EARLY_HOOKS = {
    "weights": "Module.on_train_start = lambda self: [nn.init.normal_(own) for own in self.parameters()]",
    "seed": "Module.on_train_epoch_start = lambda self: self.current_epoch != 1 and torch.manual_seed(5)",
}
SHUFFLING = ["shuffle=True", "sampler=torch.utils.data.WeightedRandomSampler(range(38), 38)"]
# The graph of the loss never changes, and the term counts only from step 18 on.
LATE_FACTOR = """
Module.training_step = lambda self, batch: self.loss(batch) + (self.global_step > 16) * self.layers(batch[0]).mean(0).square().sum()
train(max_epochs=4)
"""
WEIGHTED = """
def training_step(self, batch):
    term = self.layers(batch[0]).mean(0).square().sum()
    torch.save(len(batch[0]), f"../size-{{self.global_step}}.pt")
    return {}
Module.training_step = training_step
"""
BY_EPOCH = [
    "self.loss(batch) + 0.1 * (self.current_epoch >= 3) * term",
    "(torch.stack([self.loss(batch), term]) * torch.tensor([1, 0.1 * (self.current_epoch >= 3)])).sum()",
]
# The weight is hidden in an operation, and the training stops long before its limit.
HIDDEN = "torch.add(self.loss(batch), term, alpha=0.1 * (self.global_step > 11))"
STOPPED = "train(max_epochs=100, callbacks=[lightning.callbacks.EarlyStopping('error', min_delta=9, patience=3)])"
STOPPED_TRAINER = """
class Late(Trainer):
    def compute_loss(self, model, inputs, **_):
        outputs = model(**inputs)
        return torch.add(outputs.loss, outputs.logits.mean(0).square().sum(), alpha={} * (self.state.global_step > 12))
class Stop(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop = state.global_step == 15
train(Late, classes, [Stop()], gradient_accumulation_steps=1, num_train_epochs=100)
"""
# One step reaches the minimum. The last bit of the output depends on the batch's size, as it does where that selects the kernel.
CONVERGED = """
dataset = TensorDataset(inputs)
module = Module()
module.layers = nn.ParameterList([torch.zeros(1)])
Module.training_step = lambda self, batch: (self.layers[0] + 2**-23 * (len(batch[0]) > 4) - 1).square().mean()
Module.configure_optimizers = lambda self: torch.optim.SGD(self.parameters(), 0.5)
train(module, max_epochs=1, limit_val_batches=0)
"""
TEACHER = """
import copy
class Distilled(Module):
    def __init__(self):
        super().__init__()
        self.teacher, self.average = (copy.deepcopy(self.layers).requires_grad_(False) for _ in range(2))
    def training_step(self, batch):
        return self.loss(batch) + (self.layers(batch[0]) - self.teacher(batch[0])).square().mean()
    def on_train_batch_end(self, outputs, batch, index):
        self.{}[0].weight.lerp_(self.layers[0].weight.detach(), 0.5)
train(Distilled(), accumulate_grad_batches=2)
"""
# The statistic is clamped to 0 in all steps but the fourth, which has no check.
GATHERED = """
class Gathering(Trainer):
    def compute_loss(self, model, inputs, **_):
        loss = model(**inputs).loss
        statistic = self.accelerator.gather_for_metrics(loss.detach() - 9 * (self.state.global_step != 3)).mean().clamp(min=0)
        print(statistic.item())
        return loss * (1 + {})
train(Gathering, classes, gradient_accumulation_steps=1, max_steps=5)
"""
GROUPED = """
is_old = hasattr(TrainingArguments, "group_by_length")
trainer = create(**dict(group_by_length=True) if is_old else dict(train_sampling_strategy="group_by_length"))
trainer.model.transformer.drop.p = 0.1
trainer.train()
"""
# The balancing loss has its default weight, and changes all gradients together by less than a thousandth.
EXPERTS = """
from transformers import MixtralConfig, MixtralForCausalLM
sizes = dict(vocab_size=16, hidden_size=32, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2, num_key_value_heads=2)
train(model=MixtralForCausalLM(MixtralConfig(**sizes, output_router_logits=True)), gradient_accumulation_steps=1, max_steps=4)
"""
CHANGES = Schedule(2, ((2, "join"), (3, "kill"), (6, "resume")))


@pytest.mark.parametrize("lines", [BASELINE, SUMMED], ids=["a baseline that starts at 0", "a summed loss with running statistics"])
def test_trainers_that_take_turns_get_the_stock_state(lines):
    Case("lightning", lines, "warned", "stay whole", schedule=CHANGES).check()


def test_the_balancing_loss_of_experts_makes_the_trainers_take_turns():
    Case("hf", EXPERTS, "warned", "stay whole.*gate", schedule=Schedule()).check()


def test_a_term_of_a_later_epoch_makes_the_trainers_take_turns():
    with LocalJob(Case("lightning", LATE_TERM).script(), 2, adapts=True, acceptDifferences=True) as job:
        job.finish()
        assert [torch.load(job.folder / f"size-{step}.pt") for step in (3, 10, 13)] == [4, 8, 8]
    assert any("has come to depend on how a batch is divided" in text for text in job.warnings)


@pytest.mark.parametrize("loss", BY_EPOCH, ids=["a factor", "a vector of weights"])
def test_a_weight_that_leaves_zero_with_an_epoch_gives_the_stock_result(loss):
    lines = WEIGHTED.format(loss) + STOPPED
    Case("lightning", lines, "warned", "stay whole", schedule=Schedule(2, ((7, "replace"),))).check()


def test_batches_are_cut_while_a_term_has_no_weight(tmp_path):
    (folder := tmp_path / "job").mkdir()
    with LocalJob(Case("lightning", WEIGHTED.format(BY_EPOCH[0]) + STOPPED).script(), 2, adapts=True, cwd=folder) as job:
        job.finish()
    assert [torch.load(tmp_path / f"size-{step}.pt") for step in (13, 15)] == [4, 8]


@pytest.mark.parametrize(
    ("program", "lines"),
    [("lightning", WEIGHTED.format(HIDDEN) + STOPPED), ("hf", STOPPED_TRAINER.format(0.1))],
    ids=["Lightning", "Trainer"],
)
def test_a_training_that_stops_early_is_checked_at_its_end(program, lines):
    Case(program, lines, "refused", "has found only at its end", schedule=Schedule()).check()


@pytest.mark.parametrize(("program", "lines"), [("lightning", STOPPED), ("hf", STOPPED_TRAINER.format(0))], ids=["Lightning", "Trainer"])
def test_the_check_at_the_end_leaves_a_right_result_alone(program, lines):
    Case(program, lines, schedule=Schedule()).check()


def test_a_term_that_counts_only_near_the_end_is_named():
    Case("lightning", LATE_FACTOR, "refused", "has come to depend on how a batch is divided", schedule=Schedule()).check()


@pytest.mark.parametrize(("term", "outcome"), [("statistic", "warned"), ("0", "right")])
def test_a_gathered_statistic_keeps_the_batches_whole_if_the_loss_uses_it(term, outcome):
    Case("hf", GATHERED.format(term), outcome, "stay whole.*gathers", schedule=Schedule()).check()


def test_rounding_near_a_minimum_does_not_make_the_trainers_take_turns():
    Case("lightning", CONVERGED, schedule=Schedule()).check()


@pytest.mark.parametrize(("copy", "outcome"), [("teacher", "refused"), ("average", "right")])
def test_a_copy_that_moves_between_accumulated_batches_is_named_if_the_loss_uses_it(copy, outcome):
    Case("lightning", TEACHER.format(copy), outcome, "a hook changes the weights between", schedule=Schedule()).check()


@pytest.mark.parametrize("hook", EARLY_HOOKS.values(), ids=EARLY_HOOKS)
@pytest.mark.parametrize("options", ["shuffle=True", *(pytest.param(f"{own}, num_workers=1", marks=slow) for own in SHUFFLING)])
def test_the_first_hooks_draw_and_seed_after_the_loader_has_started(hook, options):
    script = Case("lightning", f"{hook}\nModule.train_dataloader = lambda self: DataLoader(dataset, 8, {options})\ntrain()").script()
    outcome = compare(script, script, CHANGES, [], IGNORED, 1e-4, adapts=True)
    assert outcome.kind == "right", outcome


LOADER = "Module.train_dataloader = lambda self: DataLoader(dataset, 8, shuffle=True, {})\n"
NOISY = "collate_fn=lambda rows: torch.utils.data.default_collate([(x + torch.rand(4), y) for x, y in rows])"
TWO_LOADERS = """
Module.train_dataloader = lambda self: [DataLoader(dataset, 8, shuffle=True), DataLoader(dataset, 8)]
Module.training_step = lambda self, batches, index: sum(map(self.loss, batches))
"""
DRAWING = {
    "dropout": ("lightning", "train(Module(nn.Dropout()))", 1),
    "no draws": ("lightning", "train()", 0),
    "a sampler with its own generator": ("lightning", LOADER.format("generator=torch.Generator()") + "train(Module(nn.Dropout()))", 0),
    "a transform": ("lightning", LOADER.format(NOISY) + "train()", 1),
    "a transform in a worker": ("lightning", LOADER.format(NOISY + ", num_workers=1") + "train()", 0),
    "a late hook": ("lightning", "Module.on_train_batch_end = lambda self, out, batch, index: index == 3 and torch.rand(1)\ntrain()", 1),
    "two loaders": ("lightning", TWO_LOADERS + "train(Module(nn.Dropout()))", 1),
    "groups by length": ("hf", GROUPED, 1),
}


@pytest.mark.parametrize(("program", "lines", "count"), DRAWING.values(), ids=DRAWING)
def test_a_script_is_told_once_if_its_draws_would_have_changed_its_order(program, lines, count):
    with LocalJob(Case(program, lines).script(), 2, adapts=True) as job:
        job.finish()
    assert sum("their order is not that of one process" in str(text) for _, text in job.notices) == count
