# also runs in: oldest_libraries
"""Checks the engine's copies for GPUs on the stand-in of fake_cuda.py, and how batches get from the workers to the module."""

import contextlib
import os
import resource
import threading
import unittest
from collections import namedtuple
from unittest import mock

import torch
from fake_cuda import FakeCuda
from file_trainer import LINEAR, Trainer, samples, submit
from torch.utils.data import DataLoader

from gradmesh_engine.data.batch_memory import BatchMemory, read_batch
from gradmesh_engine.data.reader import BatchReader, SeededIndices, trainer_workers
from gradmesh_engine.devices.transfers import Transfers

MAIN = threading.main_thread().name
DEEP = "def build(): return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4), nn.Linear(4, 3))\n"
ROWS = """
class train_dataset:
    def __len__(self): return 100
    def __getitem__(self, index): return torch.randn(4), index % 3
"""
SEQUENCES = """
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(5, 5)
    def forward(self, input_ids, labels=None):
        logits = self.table(input_ids)
        loss = F.cross_entropy(logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten()) if labels is not None else None
        return {"loss": loss, "logits": logits}
def build(): return Net()
class train_dataset:
    def __len__(self): return 100
    def __getitem__(self, index):
        tokens = torch.randint(5, (6,))
        return {"input_ids": tokens, "labels": tokens.masked_fill(torch.arange(6) < index % 3, -100)}
"""
Pair = namedtuple("Pair", "first second")


def part(*ids, **more):
    return {"split": "train", "epoch": 0, "ids": list(ids), **more}


def watching_backward(cuda, hold=False):
    """Marks the backward pass in the log. With `hold`, the device finishes nothing until that pass has been launched completely."""
    backward = torch.Tensor.backward

    def marked(loss):
        cuda.note("backward")
        backward(loss)
        cuda.note("launched")
        cuda.running.set()

    if hold:
        cuda.running.clear()
    cuda.log.clear()
    return mock.patch.object(torch.Tensor, "backward", marked)


def waits_before_launch(cuda):
    log = cuda.log[: [what for what, _, _ in cuda.log].index("launched")]
    return [(what, detail) for what, detail, thread in log if what in ("wait", "synchronize") and thread == MAIN]


class Downloads(unittest.TestCase):
    def assert_same(self, trainer, outcome, reference, expected):
        for key in ("lossSum", "denominator", "labelCount", "correct"):
            self.assertEqual(outcome[key], expected[key], key)
        self.assertTrue(torch.equal(trainer.gradients, reference.gradients))

    def test_buckets_are_downloaded_during_the_backward_pass_and_announced_when_they_have_arrived(self):
        reference = submit(DEEP, samples(0), buckets=3)
        expected = reference.step(reference.batch(*samples(2)))
        trainer_batches = [Trainer.batch(*samples(seed)) for seed in (1, 2)]
        with FakeCuda() as cuda:
            trainer = cuda.adopt(Trainer(DEEP, buckets=3, device="cpu", findings=reference.description["findings"]))
            trainer.step(trainer_batches[0])
            trainer.notices.clear()
            with watching_backward(cuda, hold=True):
                outcome = trainer.step(trainer_batches[1])
        self.assert_same(trainer, outcome, reference, expected)
        self.assertEqual(waits_before_launch(cuda), [])
        order = [what for what, _, _ in cuda.log if what in ("backward", "download", "launched", "ready")]
        self.assertEqual(order[:6], ["download", "download", "backward", "download", "download", "launched"], "two scalars, two buckets")
        self.assertTrue(all(download.stream is not cuda.main for download in cuda.details("download")))
        self.assertEqual(cuda.details("ready"), trainer.description["buckets"][:-1])
        self.assertEqual(len(trainer.notices), 2)
        for start, gradients in trainer.notices:
            self.assertTrue(torch.equal(gradients[start:], reference.gradients[start:]), "the bucket and the loss are final")

    def test_no_loss_waits_for_the_device_before_the_backward_pass(self):
        x, y = samples(0)
        ignored = y.masked_fill(torch.arange(6) == 1, -1)
        own = LINEAR + "loss = nn.CrossEntropyLoss(ignore_index=2)\n"
        cases = {
            "cross-entropy": (LINEAR, ignored, {}),
            "soft labels": (LINEAR, x[:, :3].softmax(1), {"loss": "soft-ce"}),
            "bce": (LINEAR, ignored, {"loss": "bce"}),
            "mse": (LINEAR, x[:, :3], {}),
            "the file's module": (own, y, {}),
            "the file's function": (LINEAR + "def loss(output, target): return F.cross_entropy(output, target)\n", ignored, {}),
            "a language model's own": (SEQUENCES, None, {}),
            "a dataset with workers": (LINEAR + ROWS + "num_workers = 1\n", None, {}),
        }
        for name, (code, labels, settings) in cases.items():
            with self.subTest(name):
                reference = submit(code, None if labels is None else (x, labels), **settings)
                batch = part(0, 1, 2) if labels is None else Trainer.batch(x, labels)
                expected = reference.step(batch)
                data = {"ownData": True, "inputs": []} if labels is None else {}
                with FakeCuda() as cuda:
                    trainer = cuda.adopt(Trainer(code, device="cpu", findings=reference.description["findings"], **settings, **data))
                    trainer.step(batch)
                    with watching_backward(cuda, hold=True):
                        outcome = trainer.step(batch)
                    evaluation = trainer.call("evaluate", batch=batch, parameters=trainer.places["parameters"])
                self.assertEqual(waits_before_launch(cuda), [])
                self.assert_same(trainer, outcome, reference, expected)
                self.assertEqual(evaluation["correct"], expected["correct"])

    def test_a_prediction_has_the_same_tensors_as_on_a_cpu(self):
        request = {"batch": Trainer.batch(*samples(0)), "type": "predict", "measure": True}
        expected = Trainer(LINEAR).session.handle(request)
        with FakeCuda() as cuda:
            trainer = cuda.adopt(Trainer(LINEAR, device="cpu"))
            trainer.step(trainer.batch(*samples(0)))
            self.assertEqual(trainer.session.handle(request), expected)

    def test_the_stand_in_notices_a_wait(self):
        with FakeCuda() as cuda:
            trainer = cuda.adopt(Trainer(LINEAR + "def loss(output, target): return output.mean() * output.max().item()", device="cpu"))
            trainer.step(trainer.batch(*samples(0)))
            with watching_backward(cuda):
                trainer.step(trainer.batch(*samples(0)))
        self.assertEqual(len(waits_before_launch(cuda)), 1)

    def test_labels_that_the_loss_changes_on_the_device_are_counted_there(self):
        code = LINEAR + "def loss(output, target): return F.cross_entropy(output, target.masked_fill_(target == 0, -100))"
        x, y = samples(0)
        with FakeCuda() as cuda:
            trainer = cuda.adopt(Trainer(code, device="cpu"))
            self.assertEqual(trainer.step(trainer.batch(x, y))["denominator"], int((y != 0).sum()))
        self.assertIn(0, y)

    def test_micro_batches_add_up_and_only_the_last_is_downloaded(self):
        reference = Trainer(DEEP + ROWS, ownData=True, buckets=3)
        expected = reference.step_in_parts([0, 1], [2, 3, 4])
        with FakeCuda() as cuda:
            trainer = cuda.adopt(Trainer(DEEP + ROWS, ownData=True, buckets=3, device="cpu"))
            outcomes = trainer.step_in_parts([0, 1], [2, 3, 4])
        self.assert_same(trainer, outcomes[1], reference, expected[1])
        self.assertEqual(outcomes[1]["copied"]["fromDevice"], 4 * len(trainer.parameters))

    def test_gradients_that_stay_on_the_device_are_not_pinned(self):
        with FakeCuda() as cuda:
            trainer = cuda.adopt(Trainer(DEEP, buckets=3, device="cpu"))
            outcome = trainer.step(trainer.batch(*samples(0)), keepGradients=True)
            self.assertEqual([size for _, size in cuda.registered], [4 * len(trainer.parameters)])
            self.assertEqual(trainer.gradients.tolist()[-4:-2], [outcome["lossSum"], 6])
            trainer.step(trainer.batch(*samples(0)))
            self.assertEqual([size for _, size in cuda.registered][1:], [4 * len(trainer.gradients)])

    def test_a_pinned_slice_gives_way_to_a_range_that_it_does_not_cover(self):
        arena = torch.zeros(100)
        with FakeCuda() as cuda:
            transfers = Transfers(torch.device("cpu"), self.fail)
            for wanted, pinned in ((arena[50:], arena[50:]), (arena[25:75], arena[25:75]), (arena, arena), (arena[50:], arena)):
                transfers.pin(wanted)
                self.assertEqual(cuda.registered, [(pinned.data_ptr(), pinned.nbytes)])

    def test_a_refusal_to_pin_is_reported_once(self):
        with FakeCuda(pin_error=2) as cuda:
            trainer = cuda.adopt(Trainer(LINEAR, device="cpu"))
            for _ in range(2):
                trainer.step(trainer.batch(*samples(0)))
        self.assertEqual(
            [text.split(" (")[0] for text in cuda.details("warn")], [f"{n} bytes of host memory could not be pinned" for n in (68, 84)]
        )

    def test_a_download_waits_for_every_stream_that_wrote_gradients(self):
        with FakeCuda() as cuda:
            trainer = cuda.adopt(Trainer(DEEP, device="cpu"))
            other, weight = torch.cuda.Stream(), trainer.session._runner.model[2].weight
            # Autograd runs the hooks of a parameter on the stream that used it.
            using = contextlib.ExitStack()
            weight.register_hook(lambda _: using.enter_context(cuda.using(other)))
            weight.register_post_accumulate_grad_hook(lambda _: using.close())
            trainer.step(trainer.batch(*samples(0)))
        self.assertEqual(cuda.details("awaited")[-1], {cuda.main, other})

    def test_a_failed_backward_pass_leaves_no_download_running(self):
        with FakeCuda() as cuda:
            trainer = cuda.adopt(Trainer(DEEP, buckets=3, device="cpu"))

            def fail(_gradient):
                cuda.running.set()
                raise MemoryError

            trainer.session._runner.model[0].weight.register_hook(fail)
            cuda.running.clear()
            with self.assertRaises(MemoryError):
                trainer.step(trainer.batch(*samples(0)))
            self.assertEqual(cuda.details("ready"), trainer.description["buckets"][:-1])


class Buckets(unittest.TestCase):
    def test_default_buckets_have_a_least_size(self):
        counts = [len(Trainer(DEEP, buckets=3, minBucketFloats=floats).description["buckets"]) for floats in (1, 30, 1000)]
        self.assertEqual(counts, [3, 2, 1])

    def test_a_weight_that_reentrant_checkpoints_share_is_not_sent_early(self):
        code = """
        from torch.utils.checkpoint import checkpoint
        class Net(nn.Module):
            def __init__(self):
                super().__init__()
                self.first, self.shared = nn.Linear(4, 4), nn.Linear(4, 4)
            def forward(self, x):
                return self.shared(checkpoint(self.shared, self.first(x), use_reentrant=True))
        def build(): return Net()
        """
        trainers = [Trainer(code, buckets=buckets) for buckets in (1, 2)]
        for trainer in trainers:
            trainer.step(trainer.batch(*samples(0)))
        self.assertTrue(torch.equal(trainers[0].gradients, trainers[1].gradients))


class Gossip(unittest.TestCase):
    def test_a_merge_between_a_step_and_its_update_gives_the_hosts_result(self):
        code = DEEP + "def optimizer(model, lr): return torch.optim.AdamW(model.parameters(), lr)"
        host, device = (Trainer(code, volatile=True, localUpdates=True, **where) for where in ({}, {"device": "cpu"}))
        self.assertEqual([trainer.description["resident"] for trainer in (host, device)], [False, True])
        for step in range(3):
            for trainer in (host, device):
                trainer.step(trainer.batch(*samples(step)), keepGradients=True)
                trainer.call("evaluate", batch=trainer.batch(*samples(9)), parameters=host.places["parameters"])
            device.call("download", arena="parameters", stale=[])
            for trainer in (host, device):
                trainer.parameters.mul_(0.5)
            host.update()
            device.call("update", rate=0.1, denominator=6, gradients="device", stale=["parameters"])
        copied = device.call("download", arena="parameters", stale=[])["copied"]
        self.assertTrue(torch.equal(device.parameters, host.parameters))
        self.assertEqual(copied["fromDevice"], 4 * 4 * len(device.parameters), "only the downloads that were asked for")


class Batches(unittest.TestCase):
    def test_tensors_bypass_the_pickle_and_keep_their_layout(self):
        images = torch.randn(8, 3, 32, 32).to(memory_format=torch.channels_last)
        tokens = torch.arange(12).view(3, 4)
        kinds = [tokens.T, tokens[:, ::2], tokens[0].expand(2, 4), tokens > 3, images[0, 0].bfloat16(), torch.tensor(2.5), tokens[:0]]
        batch = {"images": images, "same": Pair(tokens, tokens), "kinds": kinds, "sparse": tokens.to_sparse(), "names": ["a", "b"]}
        memory = BatchMemory()
        structure = memory.write(batch, region=0)
        self.assertLess(len(structure), images.numel() // 4)
        received = read_batch(memory.descriptor, structure, pinned=False)
        memory.write(torch.zeros_like(images), region=0)
        self.assertEqual(received.pop("names"), batch.pop("names"))
        torch.testing.assert_close(received, batch, rtol=0, atol=0)
        self.assertEqual(received["images"].stride(), images.stride())
        self.assertIs(received["same"].first, received["same"].second)

    def test_a_limit_on_file_sizes_does_not_stop_the_workers(self):
        limits = resource.getrlimit(resource.RLIMIT_FSIZE)
        memory = BatchMemory()
        resource.setrlimit(resource.RLIMIT_FSIZE, (2**30, limits[1]))
        self.addCleanup(resource.setrlimit, resource.RLIMIT_FSIZE, limits)
        self.assertEqual(read_batch(memory.descriptor, memory.write(torch.ones(2), region=1), pinned=False).tolist(), [1, 1])

    def test_wrong_guesses_and_errors_do_not_mix_up_batches_or_pile_up(self):
        class Keys:
            def __getitem__(self, key):
                if key == 7:
                    raise ValueError("seven")
                return torch.full((2**16,), key)

        loader = DataLoader(Keys(), batch_sampler=[], num_workers=2, persistent_workers=True)
        attributes = trainer_workers(loader, pinned=False)
        reader = BatchReader(loader, lambda key: SeededIndices([key], [(key,)]), attributes)
        self.addCleanup(reader.close)
        batches = {}
        for key in range(60):
            upcoming = [key + 1, 1000 + key][:: 1 if key % 3 else -1].copy
            if key == 7:
                self.assertRaisesRegex(ValueError, "seven", reader.get, key, upcoming)
            else:
                batches[key] = reader.get(key, upcoming)
        self.assertEqual({key: batch.unique().tolist() for key, batch in batches.items()}, {key: [key] for key in batches})
        self.assertLess(os.fstat(attributes["collate_fn"]._memory.descriptor).st_blocks * 512, 20 * 8 * 2**16, "regions are reused")

    def test_the_next_batch_is_uploaded_by_another_thread_on_another_stream(self):
        code = LINEAR + ROWS
        parts = [part(0, 1), part(2, 3), part(4, 5)]
        reference = Trainer(code, ownData=True)
        expected = [reference.step(batch)["lossSum"] for batch in parts]
        with FakeCuda() as cuda:
            trainer = cuda.adopt(Trainer(code + "num_workers = 1", ownData=True, device="cpu"))
            data = trainer.session._runner.data
            losses = [trainer.step(parts[0] | {"upcoming": parts[1:]})["lossSum"]]
            # A step also uploads which parameters it has used, on another stream.
            stream = cuda.details("upload")[0].stream
            for batch in parts[1:]:
                data._next[1].result(60)
                uploads = sum(own.stream is stream for own in cuda.details("upload"))
                self.assertEqual(uploads, 2 * len(losses) + 2, "the inputs and the labels are on their way before their step")
                losses.append(trainer.step(batch)["lossSum"])
        self.assertEqual(losses, expected)
        uploads = [(detail, thread) for what, detail, thread in cuda.log if what == "upload" and detail.stream is stream]
        self.assertEqual([thread == MAIN for _, thread in uploads], [True] * 2 + [False] * 4)
        self.assertIsNot(stream, cuda.main)
        self.assertEqual(list(cuda.kept_for.values()), [cuda.main] * 6)
