# also runs in: oldest_libraries
"""Submits ordinary PyTorch code, and compares how its job trains with a plain loop."""

import os
import textwrap
import unittest

import torch
from file_trainer import LINEAR, Trainer, close, flat_gradients, samples, submit
from safetensors.torch import save_file
from torch.nn import functional as F
from torch.utils.data import default_collate

from gradmesh_engine.errors import UsageError
from gradmesh_engine.model_file.session import Session

# Sequences of different lengths, whose labels are the inputs.
LANGUAGE_MODELS = """
import peft, transformers

def plain():
    sizes = dict(vocab_size=32, n_positions=16, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, resid_pdrop=DROPOUT, embd_pdrop=DROPOUT, attn_pdrop=DROPOUT))

class Wrapper(nn.Module):
    def __init__(self):
        super().__init__()
        self.model = plain()
    def forward(self, **inputs): return self.model(**inputs)

class Logits(Wrapper):
    def forward(self, input_ids, attention_mask): return self.model(input_ids, attention_mask=attention_mask).logits

def lora(): return peft.get_peft_model(plain(), peft.LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True))
def prompt(): return peft.get_peft_model(plain(), peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=3))

def mixtral():
    sizes = dict(vocab_size=32, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2, num_key_value_heads=2)
    return transformers.MixtralForCausalLM(transformers.MixtralConfig(**sizes, num_local_experts=4, output_router_logits=True))

DROPOUT = 0.0
tokens = torch.randint(4, 32, (8, 10), generator=torch.Generator().manual_seed(0))
mask = torch.arange(10) < torch.tensor([3, 4, 3, 10, 9, 10, 6, 8])[:, None]
labels = tokens.masked_fill(~mask, -100)
def train_dataset(): return [{"input_ids": x, "attention_mask": m.long(), "labels": y} for x, m, y in zip(tokens, mask, labels)]
test_dataset = train_dataset
"""

# The module returns the loss that is filled in. Label 0 is padding.
OWN_LOSS = """
class Net(nn.Embedding):
    def forward(self, x, labels):
        logits = super().forward(x)
        each = F.cross_entropy(logits.transpose(1, 2), labels, reduction="none")
        return {{"logits": logits, "loss": {}}}
def build(): return Net(6, 6)
rows = torch.randint(1, 6, (8, 2, 7), generator=torch.Generator().manual_seed(0))
train_dataset = [{{"x": x, "labels": y.masked_fill(torch.arange(7) > i, 0)}} for i, (x, y) in enumerate(rows)]
"""

ROWS = """
x = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
train_dataset = test_dataset = torch.utils.data.TensorDataset(x, x[:, :3].argmax(1))
"""
SGD = "def optimizer(model, lr): return torch.optim.SGD(model.parameters(), lr, momentum=0.9)\n"

AVERAGED = """
import copy
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.net, self.fixed = nn.Linear(4, 3), nn.Linear(4, 4).requires_grad_(False)
        self.ema = copy.deepcopy(self.net).requires_grad_(False)
        self.register_buffer("calls", torch.tensor(0))
    def forward(self, x):
        if not self.training:
            return self.ema(self.fixed(x))
        self.calls += 1
        for e, p in zip(self.ema.parameters(), self.net.parameters()):
            {}
        return self.net(self.fixed(x))
def build(): return Net()
"""


def next_token_loss(model, file):
    logits = model(input_ids=file.tokens, attention_mask=file.mask.long())
    return F.cross_entropy(getattr(logits, "logits", logits)[:, :-1].transpose(1, 2), file.labels[:, 1:])


def built(trainer, builder="build"):
    torch.manual_seed(1)
    return getattr(trainer.file, builder)()


class Labels(unittest.TestCase):
    def test_a_causal_model_predicts_the_next_token_however_it_is_wrapped(self):
        cases = [("plain", {}), ("Wrapper", {}), ("Logits", {}), ("lora", {}), ("plain", {"loss": "softmax-ce"})]
        for builder, settings in [*cases, ("lora", {"loss": "output:loss"})]:
            with self.subTest(builder, **settings):
                trainer = submit(LANGUAGE_MODELS, builder=builder, **settings)
                self.assertEqual(trainer.warnings, "")
                outcomes, model = trainer.step_in_parts(range(3), range(3, 8)), built(trainer, builder)
                loss = next_token_loss(model, trainer.file)
                loss.backward()
                close(trainer.gradient(), flat_gradients(model))
                self.assertEqual(sum(outcome["labelCount"] for outcome in outcomes), trainer.file.mask.sum() - 8)
                built(trainer, builder).load_state_dict(trainer.exported(), strict=True)

    def test_labels_from_data_are_shifted_too_and_so_are_those_of_a_later_test(self):
        tokens = torch.randint(32, (8, 10), generator=torch.Generator().manual_seed(0))
        data = ({"input_ids": tokens}, tokens)
        code = f"{LANGUAGE_MODELS}DROPOUT = 0.1"
        trainer = submit(code, data, builder="Wrapper", inputs=["input_ids"], labelSmoothing=0.1)
        self.assertEqual((trainer.warnings, trainer.step(trainer.batch(*data))["denominator"]), ("", 8 * 9))
        trainer.exported()
        session = Session(None)
        weights = {"path": os.path.join(trainer.source, "model.safetensors"), "label": "model", "strict": True}
        file = os.path.basename(trainer.file.__file__)
        settings = dict(source=trainer.source, file=file, builder="Wrapper", seed=1, threads=1, inputs=[], mayBeTokens=False)
        session.handle({"type": "open", "mode": "infer", "ownData": False, "weights": weights, **settings})
        _, payload = session.handle({"type": "predict", "measure": True, "batch": trainer.batch(*data)})
        labels = torch.frombuffer(bytearray(payload[-4 * 80 :]), dtype=torch.int32).view(8, 10)
        self.assertEqual(labels.tolist(), F.pad(tokens[:, 1:], (0, 1), value=-100).tolist())

    def test_labels_that_the_data_has_shifted_are_not_shifted_again(self):
        code = f"{LANGUAGE_MODELS}labels = F.pad(labels[:, 1:], (0, 1), value=-100)"
        for builder, settings in (("Wrapper", {}), ("plain", {"loss": "softmax-ce"})):
            trainer = submit(code, builder=builder, **settings)
            self.assertEqual((trainer.warnings, trainer.step_in_parts(range(8))[0]["denominator"]), ("", trainer.file.mask.sum() - 8))
        self.assertRegex(submit(code, builder="plain").warnings, "shifts them once more")

    def test_a_model_that_would_copy_its_input_is_reported(self):
        with self.assertRaisesRegex(UsageError, "would only learn to copy"):
            submit(f"{LANGUAGE_MODELS}def loss(output, target): return F.cross_entropy(output.transpose(1, 2), target)", builder="Logits")
        code = """
        class Net(nn.Embedding):
            def forward(self, x): return super().forward(x).mean(1, keepdim=True) + super().forward(x)
        def build(): return Net(6, 6)
        train_dataset = [(x, x) for x in torch.randint(6, (8, 5))]
        """
        trainer = submit(code)
        self.assertRegex(trainer.warnings, "learns to reproduce its input")
        self.assertEqual(trainer.step_in_parts(range(8))[0]["denominator"], 8 * 5)


class Denominators(unittest.TestCase):
    def assert_exact(self, trainer, model, tolerance=1e-4):
        trainer.step_in_parts(range(1), range(1, 3), range(3, 8))
        dataset = trainer.file.train_dataset
        model(**default_collate(dataset() if callable(dataset) else dataset))["loss"].backward()
        self.assertLess((trainer.gradient() - flat_gradients(model)).norm() / flat_gradients(model).norm(), tolerance)

    def test_the_parts_of_a_batch_are_weighted_as_the_loss_divides(self):
        log_probabilities = "logits.log_softmax(2).transpose(0, 1)"
        cases = [
            ("F.cross_entropy(logits.flatten(0, 1), labels.flatten(), ignore_index=0)", "", "the labels that are not 0"),
            ("F.cross_entropy(logits.transpose(1, 2), labels, torch.arange(6.0) + 0.1)", "", "the class weights"),
            ("(each * (labels > 0)).sum() / (labels > 0).sum()", "", "the labels that are not 0"),
            ("((each * (labels > 0)).sum(1) / (labels > 0).sum(1)).mean()", "", "^$"),
            (f"F.ctc_loss({log_probabilities}, labels[:, :2].clamp(1), [7] * len(x), [2] * len(x), reduction='sum')", "", "a sum"),
            ("each.sum()", "loss_denominator = 1", "a sum"),
            ("(each * labels).sum() / labels.sum()", "def loss_denominator(output, target): return target.sum()", "^$"),
        ]
        for loss, more, summary in cases:
            with self.subTest(loss):
                trainer = submit(OWN_LOSS.format(loss) + more)
                self.assertEqual(trainer.warnings, "")
                self.assertRegex(trainer.summary, summary)
                self.assert_exact(trainer, trainer.reference())

    def test_the_accuracy_leaves_out_the_padding_that_the_files_loss_ignores(self):
        source = (
            "import torch\nfrom torch import nn\nfrom torch.nn import functional as F\n"
            "def build(): return nn.Sequential(nn.Embedding(6, 6), nn.Identity())\n"
            "tokens = torch.tensor([[1, 2, 3, 4, 5], [2, 0, 0, 0, 0], [3, 1, 0, 0, 0], [4, 5, 1, 0, 0]] * 4)\n"
            "train_dataset = torch.utils.data.TensorDataset(tokens, tokens)\n"
        )
        trainer = submit(source + "def loss(output, target): return F.cross_entropy(output.transpose(1, 2), target, ignore_index=0)")
        outcome = trainer.call("evaluate", batch={"split": "train", "ids": [0, 1, 2, 3]}, parameters=trainer.places["parameters"])
        self.assertEqual(outcome["labelCount"], 11)

    def test_prompt_tuning_and_a_router_loss_are_weighted_by_tokens(self):
        for builder, tolerance in (("prompt", 1e-4), ("mixtral", 0.01)):
            trainer = submit(LANGUAGE_MODELS, builder=builder)
            self.assert_exact(trainer, built(trainer, builder), tolerance)

    def test_a_gradient_that_depends_on_the_division_is_reported(self):
        unknown = OWN_LOSS.format("(each * labels).sum() / labels.sum()")
        contrastive = "def loss(output, target): return F.cross_entropy(output @ output.T, torch.arange(len(output)))"
        wrong = "def loss_denominator(output, target): return len(target)"
        for code in (unknown, unknown + wrong, LINEAR + ROWS + contrastive):
            self.assertRegex(submit(code).warnings, r"depends on how batches are divided.* differs by \d.*loss_denominator")
        self.assertRegex(submit(LINEAR + contrastive, samples(0)).warnings, "depends on how batches are divided")
        random_sum = OWN_LOSS.format("(each + 0.01 * torch.randn_like(each)).sum()")
        self.assertRegex(submit(random_sum).warnings, "seems to be a sum")

    def test_dropout_batch_normalization_and_state_are_no_reason_for_a_warning(self):
        code = """
        class Net(nn.Sequential):
            def forward(self, x): return F.dropout(super().forward(x), RATE, self.training)
        def build(): return Net(nn.utils.spectral_norm(nn.Linear(4, 8)), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 3))
        def loss(output, target): return F.cross_entropy(output, target) + output.square().mean()
        """
        for rate in (0, 0.5):
            trainer = submit(f"{textwrap.dedent(code)}{ROWS}RATE = {rate}")
            self.assertEqual((trainer.warnings, trainer.summary), ("", "loss: a mean over the labels"))
            trainer.reference().load_state_dict(trainer.exported(), strict=True)


class State(unittest.TestCase):
    def train(self, trainers, steps, loss=lambda model, x, y: F.cross_entropy(model(x), y), data=samples):
        """Lets the trainers take turns, each with only the arenas of the one before, and compares the result with a plain loop."""
        file, model = trainers[0].file, trainers[0].reference()
        optimizer = getattr(file, "optimizer", lambda model, lr: torch.optim.SGD(model.parameters(), lr))(model, 0.1)
        trainer = trainers[0]
        for step in range(steps):
            trainers[step % len(trainers)].continue_from(trainer)
            trainer, (x, y) = trainers[step % len(trainers)], data(step)
            trainer.step(trainer.batch(x, y))
            trainer.update()
            optimizer.zero_grad()
            loss(model, x, y).backward()
            optimizer.step()
        close(trainer.exported(), dict(model.state_dict()))

    def test_frozen_parameters_that_forward_changes_pass_to_the_next_trainer(self):
        late = "if self.calls % 3 == 0 and self.calls > 0: e.data.lerp_(p, 0.3)"
        cases = [("e.lerp_(p.detach(), 0.3)", ""), ("e.data.lerp_(p.data, 0.3)", ""), ("e.data = 0.7 * e.data + 0.3 * p.data", "")]
        for update, more in [*cases, (late, "updated_parameters = ['ema.*']")]:
            with self.subTest(update):
                trainers = [submit(AVERAGED.format(update) + more, samples(0), **where) for where in ({}, {"device": "cpu"})]
                self.assertEqual(trainers[0].description["frozen"], ["fixed.weight", "fixed.bias"])
                self.assertEqual(trainers[0].warnings, "")
                self.train(trainers, 4)
        with self.assertRaisesRegex(UsageError, "'ema.weight', 'ema.bias' have changed.*updated_parameters"):
            self.train([submit(AVERAGED.format(late), samples(0))], 4)

    def test_a_parameter_without_a_gradient_is_left_alone_but_one_with_zeros_is_not(self):
        code = """
        class Net(nn.Module):
            def __init__(self):
                super().__init__()
                self.first, self.never, self.sometimes, self.head = (nn.Linear(4, size) for size in (4, 3, 3, 3))
                nn.init.zeros_(self.head.weight)
            def forward(self, x): return self.head(self.first(x)) + (self.sometimes(x) if len(x) == 5 else 0)
        def build(): return Net()
        def optimizer(model, lr): return torch.optim.{}
        """
        makers = ["AdamW(model.parameters(), lr)", "NAdam(model.parameters(), lr, weight_decay=0.1)"]
        for make in [*makers, "Adagrad(model.parameters(), lr, initial_accumulator_value=2)"]:
            with self.subTest(make):
                trainers = [submit(code.format(make), samples(0), buckets=3, **where) for where in ({}, {"device": "cpu"}, {})]
                self.train(trainers, 6, data=lambda step: samples(step, 6 - step % 2))

    def test_what_is_saved_loads_strictly_into_the_module(self):
        code = """
        class Net(nn.Module):
            def __init__(self):
                super().__init__()
                self.first, self.second, self.head = nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 3)
                self.second.weight = self.first.weight
                for dtype in (torch.bfloat16, torch.float64, torch.float8_e4m3fn, torch.uint16):
                    setattr(self, str(dtype)[6:] + "_table", nn.Parameter((9 * torch.rand(2, 3)).to(dtype).T, requires_grad=False))
                self.threshold = torch.rand(2)
            def forward(self, x): return self.head(self.second(self.first(x)))
            def get_extra_state(self): return self.threshold
            def set_extra_state(self, state): self.threshold = state
        def build(): return Net()
        def compiled(): return torch.compile(Net(), backend="eager")
        """
        for builder in ("build", "compiled"):
            trainer = submit(code, samples(0), builder=builder)
            self.assertEqual(trainer.warnings, "")
            saved, model = trainer.exported(), getattr(trainer.file, builder)()
            model.load_state_dict(saved, strict=True)
            for name, tensor in built(trainer, builder).state_dict().items():
                self.assertEqual((saved[name].dtype, model.state_dict()[name].tolist()), (tensor.dtype, tensor.tolist()))
        weights = {"path": os.path.join(trainer.source, "weights"), "label": "weights", "strict": True}
        save_file(saved, weights["path"])
        self.assertEqual(Trainer(code, weights=weights).description["notes"], [], "a compiled module's weights fit the plain one")

    def test_state_that_could_not_be_restored_is_reported(self):
        net = (
            "class Net(nn.Linear):\n seen = 0\n def forward(self, x):\n  {}\n  return super().forward(x)\n{}\ndef build(): return Net(4, 3)"
        )
        extra = " def get_extra_state(self): return {}\n def set_extra_state(self, state): pass"
        self.assertRegex(submit(net.format("self.seen += 1", extra.format("torch.tensor(self.seen)")), samples(0)).warnings, "extra state")
        hook = """
        def optimizer(model, lr):
            made = torch.optim.SGD(model.net.parameters(), lr)
            made.register_step_post_hook(lambda *_: model.ema.weight.data.lerp_(model.net.weight, 0.1))
            return made
        """
        for code, message in [
            (net.format("pass", extra.format("{}")), r"get_extra_state\(\) return a tensor"),
            (net.format("self.register_buffer('mean', x.mean(0))", ""), "adds or removes 'mean'"),
            (AVERAGED.format("pass") + textwrap.dedent(hook), "the optimizer changes the frozen parameters 'ema.weight'"),
        ]:
            with self.subTest(message), self.assertRaisesRegex(UsageError, message):
                submit(code, samples(0))


class Definitions(unittest.TestCase):
    def test_a_scheduler_sets_the_rate_and_the_momentum_on_any_trainer(self):
        cycle = "torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps={})"
        halving = "torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)"
        making = "def optimizer(model, lr):\n global scheduler\n optimizer = torch.optim.SGD(model.parameters(), lr, momentum=0.9)\n "
        cases = [
            (f"{SGD}def scheduler(optimizer, steps): return {cycle.format('steps')}", cycle.format(8), 1, "^$"),
            (f"{making}scheduler = {cycle.format(7)}\n return optimizer", cycle.format(7), 1, "has 7 steps and the job about 8"),
            (f"{making}return optimizer, {halving}", halving, 1, "stepped after every batch"),
            (f"{SGD}def scheduler(optimizer): return {halving}\nscheduler_interval = 'epoch'", halving, 2, "^$"),
        ]
        for code, make, interval, warning in cases:
            with self.subTest(code):
                trainers = [submit(LINEAR + ROWS + code, **where) for where in ({}, {"device": "cpu"})]
                self.assertRegex(trainers[0].warnings, warning)
                model, trainer = trainers[0].reference(), trainers[0]
                optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
                scheduler = eval(make)
                # The job goes back from a later step, even one after the end of the cycle.
                trainer.call("rate", progress={"step": 20, "epoch": 10})
                for step in range(6):
                    trainers[step // 3].continue_from(trainer)
                    trainer, progress = trainers[step // 3], {"step": step, "epoch": step // 2}
                    rate = trainer.call("rate", progress=progress)["rate"]
                    self.assertEqual(rate, scheduler.get_last_lr()[0])
                    trainer.step_in_parts(range(16))
                    trainer.update(rate, **progress)
                    optimizer.zero_grad()
                    F.cross_entropy(model(trainer.file.x), trainer.file.train_dataset.tensors[1]).backward()
                    optimizer.step()
                    if (step + 1) % interval == 0:
                        scheduler.step()
                close(trainer.exported(), dict(model.state_dict()))

    def test_a_sampler_gives_every_trainer_the_same_order_and_each_epoch_another(self):
        code = f"""{LINEAR}{ROWS}
sampler = torch.utils.data.WeightedRandomSampler([0] * 8 + [1] * 8, 10, generator=torch.Generator())
read = []
def collate(samples):
    read.extend(x.tolist().index(row.tolist()) for row, _ in samples)
    return torch.utils.data.default_collate(samples)
"""
        first, second = submit(code), submit(code)
        self.assertEqual(first.description["data"]["count"], 10)

        def order(trainer, epoch, *parts):
            trainer.file.read.clear()
            trainer.step_in_parts(*parts, epoch=epoch)
            return list(trainer.file.read)

        orders = [order(first, epoch, range(10)) for epoch in range(4)]
        self.assertEqual(order(second, 3, range(4), range(4, 10)), orders[3])
        self.assertNotEqual(orders[0], orders[1])
        self.assertGreaterEqual(min(map(min, orders)), 8)

    def test_the_test_split_has_its_own_collation_and_metrics(self):
        code = f"""{LINEAR}{ROWS}
def collate(samples):
    x, y = torch.utils.data.default_collate(samples)
    return x.lerp(x.flip(0), torch.rand(())), y
def compute_metrics(prediction):
    scores, labels = prediction
    return {{"correct": (scores.argmax(1) == prediction.label_ids).sum(), "count": len(labels)}}
"""
        self.assertRegex(submit(code).warnings, r"^collate\(\) is random.*test_collate\(samples\) for the test split$")
        trainer = submit(f"{code}test_collate = torch.utils.data.default_collate")
        self.assertEqual(trainer.warnings, "")
        for collect, ids in (("first", range(3)), ("first", range(10)), ("later", range(10, 16))):
            trainer.call("evaluate", batch={"split": "test", "ids": list(ids)}, parameters=trainer.places["parameters"], collect=collect)
        x, y = trainer.file.test_dataset.tensors
        self.assertEqual(trainer.call("metrics"), {"correct": (trainer.reference()(x).argmax(1) == y).sum(), "count": 16})

    def test_definitions_that_cannot_work_are_refused_or_reported(self):
        schedulers = "torch.optim.lr_scheduler"
        lost = f"def optimizer(model, lr):\n made = torch.optim.SGD(model.parameters(), lr)\n {schedulers}.StepLR(made, 1)\n return made"
        counting = "class sampler:\n n = 0\n def __len__(self): return 1\n def __iter__(self):\n  self.n += 1\n  yield self.n"
        for code, message in [
            (f"{SGD}def scheduler(optimizer): return {schedulers}.ReduceLROnPlateau(optimizer)", "ReduceLROnPlateau is not supported"),
            (f"def scheduler(optimizer): return {schedulers}.StepLR(optimizer, 1)", r"needs optimizer\(model, lr\) too"),
            (lost, "would never be stepped"),
            ("sampler = torch.utils.data.BatchSampler(range(16), 4, False)", "a batch sampler is not supported"),
            ("sampler = torch.utils.data.DistributedSampler(train_dataset, 2, 0)", "num_replicas=1"),
            (counting, "another order each time"),
            ("loss_denominator = 'tokens'", "loss_denominator is 'tokens'"),
        ]:
            with self.subTest(message), self.assertRaisesRegex(UsageError, message):
                submit(LINEAR + ROWS + code)
        self.assertRegex(submit(f"{LINEAR}{ROWS}criterion = nn.L1Loss()").warnings, "does not read 'criterion'")
        self.assertRegex(submit(f"{LINEAR}sampler = [1]", samples(0)).warnings, "'sampler' in .* is not used")
