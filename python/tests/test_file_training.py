# also runs in: oldest_libraries
"""Compares the training of a model's file with plain PyTorch."""

import copy
import os
import unittest

import pytest
import torch
from file_trainer import FOLDER, LINEAR, Trainer, close, entry, flat_gradients, samples, submit
from safetensors.torch import save_file
from torch import nn
from torch.nn import functional as F

from gradmesh_engine.errors import UsageError, describe_error
from gradmesh_engine.model.sync_batch_norm import SyncBatchNorm

# Has tied, frozen, unused and sparse parameters, and buffers of every kind.
MIXED = """
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(3, 4, sparse=True)
        self.first, self.second, self.unused, self.head = nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(2, 2), nn.Linear(4, 3)
        self.second.weight = self.first.weight
        self.first.bias.requires_grad = False
        self.norm, self.fixed = nn.BatchNorm1d(4), nn.BatchNorm1d(4).eval()
        self.register_buffer("mask", torch.tensor([0, 0, -torch.inf]).flip(0))
        self.register_buffer("seen", torch.tensor(False))
        self.register_buffer("average", torch.zeros(4))
        self.register_buffer("calls", torch.tensor(0), persistent=False)
        self.register_buffer("cache", torch.zeros(1), persistent=False)

    def forward(self, x):
        if self.training:
            self.calls += 1
            self.seen.fill_(True)
            self.average = 0.5 * self.average + x.mean(0)
        self.cache = torch.ones(len(x), 1)
        x = self.first(x - self.average) + self.table((x[:, 0] > 0).long()) * self.cache / (self.calls + 1)
        return self.head(self.fixed(self.norm(self.second(x.tanh())))) + self.mask.exp()

def build(): return Net()
"""


class Engine(unittest.TestCase):
    def test_a_module_trains_as_in_pytorch_wherever_its_state_is(self):
        device = {"device": "cpu"}
        for settings in ({}, {"volatile": True}, device, device | {"volatile": True}, device | {"deviceRule": False}):
            with self.subTest(**settings):
                trainer = Trainer(MIXED, buckets=3, **settings)
                self.assertEqual(trainer.description["resident"], settings == device)
                self.assertEqual(trainer.description["frozen"], ["first.bias"])
                model = trainer.reference()
                optimizer = torch.optim.SGD(model.parameters(), 0.1)
                for step in range(3):
                    optimizer.zero_grad()
                    for index in range(2):
                        x, y = samples(2 * step + index)
                        outcome = trainer.step(trainer.batch(x, y), index=index, pieces=2, keepGradients=True, lossScale=2**step)
                        loss = F.cross_entropy(model(x), y)
                        close(outcome["lossSum"] / 6, loss.item())
                        (loss / 2).backward()
                        # An evaluation of other parameters between two micro-batches changes nothing.
                        other = entry(trainer.parameters.abs() + 1)["place"]
                        trainer.call("evaluate", batch=trainer.batch(x, y), parameters=other)
                    trainer.update(gradients="device")
                    optimizer.step()
                close(trainer.exported(), dict(model.state_dict()))
                trainer.reference().load_state_dict(trainer.exported(), strict=True)
                outcome = trainer.call("evaluate", batch=trainer.batch(x, y), parameters=trainer.places["parameters"])
                close(outcome["lossSum"], F.cross_entropy(model.eval()(x), y, reduction="sum").item())
                self.assertEqual(outcome["correct"], (model(x).argmax(1) == y).sum())

    def test_a_cpu_module_uses_the_arena_itself_and_a_resident_step_copies_only_the_batch(self):
        code = "def build():\n    global model\n    model = nn.Linear(4, 3)\n    return model"
        trainer = Trainer(code)
        trainer.parameters.fill_(7)
        self.assertEqual(trainer.file.model.bias.tolist(), [7, 7, 7])
        trainer = Trainer(code, device="cpu")
        before = dict(trainer.step(trainer.batch(*samples(0)), keepGradients=True)["copied"])
        trainer.call("update", rate=0.1, denominator=6, gradients="device", stale=[])
        after = trainer.step(trainer.batch(*samples(1)), keepGradients=True)["copied"]
        self.assertEqual(after, {"toDevice": before["toDevice"] + 6 * 4 * 4 + 6 * 8, "fromDevice": 0})

    def test_batch_normalization_takes_the_single_sample_at_the_end_of_an_epoch(self):
        trainer = Trainer("def build(): return nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3))")
        for count in (1, 6):
            x, y = samples(0, count)
            expected = F.cross_entropy(trainer.reference().train(count > 1)(x), y, reduction="sum")
            close(trainer.step(trainer.batch(x, y))["lossSum"], expected.item())

    def test_a_bucket_is_final_when_it_is_announced(self):
        for settings in ({}, {"device": "cpu"}):
            trainer = Trainer("def build(): return nn.Sequential(*(nn.Linear(4, 4) for _ in range(3)))", buckets=3, **settings)
            trainer.step(trainer.batch(*samples(0)))
            self.assertEqual([start for start, _ in trainer.notices], [40, 20])
            for start, gradients in trainer.notices:
                self.assertTrue(torch.equal(gradients[start:], trainer.gradients[start:]))
                self.assertEqual(gradients[:20].count_nonzero(), 0, "the backward pass was still running")

    def test_the_files_optimizer_continues_from_the_arenas_in_another_process(self):
        makers = [
            "torch.optim.AdamW([{'params': [model.weight]}, {'params': [model.bias], 'lr': lr / 2, 'weight_decay': 0}], lr)",
            "torch.optim.SGD(model.parameters(), lr, momentum=0.9, dampening=0.5)",
            "torch.optim.Adagrad(model.parameters(), lr, initial_accumulator_value=2)",
            "torch.optim.NAdam(model.parameters(), lr)",
            "torch.optim.Adafactor(model.parameters(), lr)",
        ]
        for make in makers:
            with self.subTest(make):
                code = f"{LINEAR}def optimizer(model, lr): return {make}"
                trainers = [Trainer(code, optimizer={"clipNorm": 0.5}, **where) for where in ({}, {"device": "cpu"}, {"volatile": True})]
                model = trainers[0].reference()
                optimizer = trainers[0].file.optimizer(model, 0.1)
                schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
                for step in range(5):
                    trainer, previous = trainers[step % 3], trainers[max(step - 1, 0) % 3]
                    trainer.continue_from(previous)
                    x, y = samples(step)
                    trainer.step(trainer.batch(x, y))
                    trainer.update(0.1 * 0.5**step)
                    optimizer.zero_grad()
                    F.cross_entropy(model(x), y).backward()
                    nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                    optimizer.step()
                    schedule.step()
                close(trainer.exported(), dict(model.state_dict()))

    def test_losses(self):
        x, y = samples(0)
        soft, ignored = x[:, :3].softmax(1), y.masked_fill(torch.arange(6) < 2, -1)
        own = "def loss(output, target): return F.multi_margin_loss(output, target, reduction='{}')"
        cases = [
            ("", {"labelSmoothing": 0.2}, ignored, lambda out: F.cross_entropy(out, ignored, ignore_index=-1, label_smoothing=0.2)),
            ("", {"loss": "soft-ce"}, soft, lambda out: F.cross_entropy(out, soft)),
            ("", {}, soft, lambda out: F.mse_loss(out, soft)),
            ("", {"loss": "huber"}, soft, lambda out: F.huber_loss(out, soft)),
            ("", {"loss": "bce"}, ignored, lambda out: F.binary_cross_entropy_with_logits(out[2:], F.one_hot(y[2:], 3).float())),
            (own.format("mean"), {}, y, lambda out: F.multi_margin_loss(out, y)),
            (own.format("none"), {}, y, lambda out: F.multi_margin_loss(out, y)),
            (own.format("mean"), {"loss": "l1"}, soft, lambda out: F.l1_loss(out, soft)),
            ("loss = nn.CrossEntropyLoss()", {}, ignored, lambda out: F.cross_entropy(out[2:], y[2:])),
        ]
        for code, settings, labels, expected in cases:
            with self.subTest(code=code, **settings):
                trainer = Trainer(LINEAR + code, **settings)
                outcome, model = trainer.step(trainer.batch(x, labels)), trainer.reference()
                loss = expected(model(x))
                loss.backward()
                close(outcome["lossSum"] / outcome["denominator"], loss.item())
                close(trainer.gradients[:15] / outcome["denominator"], flat_gradients(model))
        trainer.step(trainer.batch(x, torch.full((6,), -1)))
        self.assertEqual(trainer.gradients.tolist(), [0] * 20 + [6], "a batch without labels has no gradient")

    def test_a_loss_with_class_weights_does_not_depend_on_how_a_batch_is_split(self):
        x, y = samples(0)[0], torch.tensor([0, 0, 1, 2, 2, 1])
        losses = [
            "nn.CrossEntropyLoss(torch.tensor([0.1, 2, 5]), label_smoothing=0.1)",
            "nn.NLLLoss(torch.tensor([0.0, 2, 5]))",
            "nn.CrossEntropyLoss(torch.tensor([1.0, 2, 5]), ignore_index=1)",
            "nn.CrossEntropyLoss(ignore_index=2)",
        ]
        for code in losses:
            with self.subTest(code):
                trainer = Trainer(f"{LINEAR}loss = {code}")
                parts = [trainer.batch(*part) for part in zip(x.split(2), y.split(2), strict=True)]
                model = trainer.reference()
                loss = trainer.file.loss(model(x), y)
                loss.backward()
                for index, part in enumerate(parts):
                    trainer.step(part, index=index, pieces=3)
                close(trainer.gradients[:15] / trainer.gradients[-3], flat_gradients(model))
                outcomes = [trainer.call("evaluate", batch=part, parameters=trainer.places["parameters"]) for part in parts]
                sums = {key: sum(outcome[key] for outcome in outcomes) for key in ("lossSum", "denominator", "correct", "labelCount")}
                close(sums["lossSum"] / sums["denominator"], loss.item())
                self.assertEqual((sums["correct"], sums["labelCount"]), ((model(x).argmax(1) == y).sum(), 6))

    def test_an_optimizer_that_ignores_its_learning_rate_is_reported(self):
        for rate, expected in (("0.03", r"^optimizer\(\) ignores its argument lr and uses 0.03,"), ("lr / 10", "^$"), ("lr", "^$")):
            trainer = submit(f"{LINEAR}def optimizer(model, lr): return torch.optim.AdamW(model.parameters(), {rate})", samples(0))
            self.assertRegex(trainer.warnings, expected)
            self.assertEqual(trainer.description["optimizerName"], "AdamW")

    def test_dropout_depends_on_the_batch_and_autocast_on_the_precision(self):
        code = "def build(): return nn.Sequential(nn.Linear(4, 64), nn.Dropout(), nn.Linear(64, 3)).eval()"
        trainer, half = Trainer(code), Trainer(code, precision="bf16")
        losses = [trainer.step(trainer.batch(*samples(0), epoch))["lossSum"] for epoch in (0, 1, 0)]
        self.assertEqual(losses[0], losses[2])
        self.assertNotEqual(losses[0], losses[1])
        self.assertTrue(0 < abs(half.step(half.batch(*samples(0)))["lossSum"] - losses[0]) < 0.1)

    def test_a_module_that_shifts_its_labels_is_weighted_by_tokens(self):
        code = """
        class Net(nn.Embedding):
            def forward(self, input_ids, attention_mask=None, labels=None):
                logits = super().forward(input_ids) * attention_mask[..., None]
                return {"loss": F.cross_entropy(logits[:, :-1].transpose(1, 2), labels[:, 1:]), "logits": logits}
        def build(): return Net(5, 5)
        def train_dataset():
            tokens = torch.randint(1, 5, (8, 4))
            tokens[0, -1] = 0
            return [{"input_ids": row, "attention_mask": row > 0, "labels": row} for row in tokens]
        """
        trainer = Trainer(code, ownData=True, ignoreLabel=0, inputs=[])
        self.assertEqual(trainer.step({"split": "train", "ids": [0, 1]})["denominator"], 2 * 3 - 1)
        trainer = Trainer(code, loss="output:loss", inputs=["input_ids", "attention_mask", "token_type_ids"])
        self.assertEqual(trainer.description["notes"], ["the module has no argument for token_type_ids of the data, which is not used"])
        tokens = torch.arange(8).view(2, 4) % 5
        with self.assertRaisesRegex(UsageError, "shifts the labels"):
            trainer.step(trainer.batch({"input_ids": tokens, "attention_mask": tokens >= 0}, tokens.roll(-1, 1)))

    def test_workers_give_a_sample_the_same_random_transforms(self):
        code = f"""
        {LINEAR}
        class train_dataset:
            def __len__(self): return 100
            def __getitem__(self, index): return torch.randn(4), index % 3
        """
        alone, workers = Trainer(code, ownData=True), Trainer(f"{code}num_workers = 1", ownData=True)
        batches = [{"split": "train", "epoch": epoch, "ids": ids} for epoch, ids in ((0, [1, 2]), (1, [1, 2]), (0, [2, 1]))]
        losses = [alone.step(batch)["lossSum"] for batch in batches]
        self.assertEqual([workers.step(batch | {"upcoming": batches[i + 1 :]})["lossSum"] for i, batch in enumerate(batches)], losses)
        close(losses[0], losses[2])
        self.assertNotEqual(losses[0], losses[1])

    def test_a_killed_worker_is_replaced_and_one_that_always_dies_restarts_the_trainer(self):
        code = f"""
        {LINEAR}
        import os, signal
        MAIN, ONCE = os.getpid(), __file__ + ".killed"
        class train_dataset:
            def __len__(self): return 100
            def __getitem__(self, index):
                if os.getpid() != MAIN and (index == 2 or (index == 1 and not os.path.exists(ONCE))):
                    open(ONCE, "w").close()
                    os.kill(os.getpid(), signal.SIGKILL)
                return torch.randn(4), index % 3
        """
        alone, workers = Trainer(code, ownData=True), Trainer(f"{code}num_workers = 1", ownData=True)
        batch = {"split": "train", "epoch": 0, "ids": [0, 1]}
        self.assertEqual(workers.step(batch)["lossSum"], alone.step(batch)["lossSum"])
        self.assertTrue(os.path.exists(workers.file.ONCE))
        with self.assertRaises(RuntimeError) as raised:
            workers.step(batch | {"ids": [2]})
        self.assertEqual(describe_error(raised.exception, None)["kind"], "resource")

    def test_an_error_in_a_worker_is_reported_as_without_workers(self):
        code = f"""
        {LINEAR}
        def look_up(index): return {{}}[index]
        class train_dataset:
            def __len__(self): return 100
            def __getitem__(self, index):
                if index == 1:
                    look_up(index)
                try:
                    return torch.randn(4), look_up(index) if index == 2 else index % 3
                except KeyError as error:
                    raise ValueError("a damaged\\n  file") from error
        """
        trainers = Trainer(code, ownData=True), Trainer(f"{code}num_workers = 1", ownData=True)
        for index, expected in ((1, r"^KeyError: 1 \(.* in __getitem__ > .* in look_up\)$"), (2, r"^ValueError: a damaged file \(")):
            messages = []
            for trainer in trainers:
                with pytest.raises((KeyError, ValueError)) as raised:
                    trainer.step({"split": "train", "epoch": 0, "ids": [index]})
                messages.append(describe_error(raised.value, trainer.source)["message"].replace(trainer.file.__name__, "net"))
            self.assertRegex(messages[0], expected)
            self.assertEqual(messages[1], messages[0])

    def test_reading_ahead_into_the_next_epoch_of_a_sampler_does_not_change_dropout(self):
        code = """
        import threading
        forward_began = threading.Event()
        class Net(nn.Linear):
            def forward(self, x):
                forward_began.set()
                await_batch()
                return super().forward(F.dropout(x))
        def await_batch(): pass
        def build(): return Net(4, 3)
        train_dataset = [(torch.randn(4), index % 3) for index in range(8)]
        class sampler(torch.utils.data.RandomSampler):
            def set_epoch(self, epoch):
                if threading.current_thread() is not threading.main_thread():
                    forward_began.wait(60)
        """
        alone, workers = Trainer(code, ownData=True), Trainer(f"{code}num_workers = 1", ownData=True)
        batch, *upcoming = [{"split": "train", "epoch": epoch, "ids": list(range(8))} for epoch in (0, 1, 2, 3, 4)]
        workers.file.await_batch = lambda: workers.session._runner.data._next[1].result(60)
        self.assertEqual(workers.step(batch | {"upcoming": upcoming})["lossSum"], alone.step(batch)["lossSum"])

    def test_weights_are_loaded_by_name_and_parameters_are_frozen_by_pattern(self):
        weights = {"path": os.path.join(FOLDER.name, "weights"), "label": "w.safetensors", "strict": False}
        save_file({"weight": torch.ones(3, 4, dtype=torch.bfloat16), "extra": torch.ones(1)}, weights["path"])
        trainer = Trainer(LINEAR, weights=weights, freeze=["w*"])
        self.assertRegex("\n".join(trainer.description["notes"]), "initial values: 'bias'\n.*not used: 'extra'")
        self.assertEqual(trainer.total, 3)
        close(trainer.exported()["weight"], torch.ones(3, 4))
        with self.assertRaisesRegex(UsageError, r"'weight' has the shape \[3, 4\], but the module's is \[2, 4\]"):
            Trainer("def build(): return nn.Linear(4, 2)", weights=weights)
        os.truncate(weights["path"], os.path.getsize(weights["path"]) - 1)
        with self.assertRaisesRegex(UsageError, "not a complete safetensors file"):
            Trainer(LINEAR, weights=weights)

    def test_synchronized_batch_normalization_equals_one_large_batch(self):
        torch.manual_seed(0)
        whole = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))
        rank = copy.deepcopy(whole)
        # The other rank has the same samples.
        SyncBatchNorm(rank).allreduce = lambda values: 2 * values
        x, y = samples(0)
        F.cross_entropy(rank(x), y, reduction="sum").backward()
        F.cross_entropy(whole(x.repeat(2, 1)), y.repeat(2), reduction="sum").backward()
        close(2 * flat_gradients(rank), flat_gradients(whole))
        close(rank.state_dict(), whole.state_dict())

    def test_mistakes_are_explained(self):
        changing = (
            "class Net(nn.Linear):\n def forward(self, x):\n  {}\n  return super().forward(x)\n"
            "def build():\n net = Net(4, 3)\n {}\n return net"
        )
        cases = [
            ("", {}, "has no function 'build'"),
            ("def build(): return 3", {}, "returned a value of type int"),
            ("def build(): return nn.LazyLinear(3)", {}, "lazy module"),
            ("def build(): return nn.Linear(4, 3).half()", {}, "must be float32"),
            ("def build(): return nn.Linear(4, 2)", {}, "has the class 2, but the module predicts 2 classes"),
            ("def build(): return nn.Linear(4, 1)", {"loss": "soft-ce"}, "one output per class.*use --loss bce"),
            (LINEAR, {"freeze": ["*"]}, "no parameter to train"),
            (LINEAR, {"freeze": ["head.*"]}, "matches no parameter"),
            (LINEAR, {"ownData": True}, "--data is missing"),
            (LINEAR, {"loss": "mse", "labelSmoothing": 0.1}, "--label-smoothing applies to"),
            (f"{LINEAR}train_dataset = iter([])", {"ownData": True}, "__len__ and __getitem__"),
            (f"{LINEAR}loss = 0.5", {}, "'loss' in .* is of type float"),
            (f"{LINEAR}def loss(output, target): return output", {}, r"the loss has the shape \[6, 3\]"),
            (f"{LINEAR}def optimizer(model): pass", {}, "must take two arguments"),
            (changing.format("self.bias.data = self.bias + 1", "pass"), {}, "replaced its parameter 'bias'"),
            (changing.format("self.best.fill_(1)", "net.register_buffer('best', torch.tensor(torch.inf))"), {}, "cannot share it"),
        ]
        for code, settings, message in cases:
            with self.subTest(message), self.assertRaisesRegex(UsageError, message):
                trainer = Trainer(code, **settings)
                trainer.step(trainer.batch(samples(0)[0], torch.arange(6) % 3))
        kinds = [describe_error(error, None)["kind"] for error in (MemoryError(), torch.cuda.OutOfMemoryError(), ValueError())]
        self.assertEqual(kinds, ["resource", "resource", "exception"])
