"""The scripts that cover the arguments of Lightning's Trainer and its hooks."""

from functools import partial

from generated.runner import Schedule

from gradmesh_engine.compat.surface import LIGHTNING_HOOKS

from .case import RESUMED, Case

case = partial(Case, "lightning")
# These run once in each process, or on a trainer's own batches, so their calls are not counted.
_UNCOUNTED = ("_dataloader", "training_step", "_transfer", "to_device", "state_dict", "on_load_checkpoint")
_COUNTED = [name for name in LIGHTNING_HOOKS.compared.split() if not name.endswith(_UNCOUNTED)]

CLIPPING = """
class Clipping(Module):
    def on_after_backward(self):
        nn.utils.clip_grad_value_(self.parameters(), 0.05)
"""
RESUMING = """
class Counting(lightning.Callback):
    steps = 0
    def on_train_batch_end(self, *_):
        self.steps += 1
    def state_dict(self):
        return {"steps": self.steps}
    def load_state_dict(self, state):
        self.steps = state["steps"]
class Loading(Module):
    def on_load_checkpoint(self, checkpoint):
        checkpoint["state_dict"]["layers.0.bias"] += 1
    def train_dataloader(self):
        return DataLoader(dataset, 8)
def resume(every=None, **options):
    saver = lightning.callbacks.ModelCheckpoint("saved", save_last=True, save_top_k=-1, every_n_train_steps=every)
    train(Loading(), "last", callbacks=[Counting(), saver], **options)
"""
# When it resumes within an epoch, version 2.4 repeats a batch and steps the schedulers twice, which a job does not imitate.
REPAIRED = """
if lightning.__version__.startswith("2.4."):
    from pytorch_lightning.loops.progress import _BatchProgress
    _BatchProgress.reset_on_restart = _BatchProgress.increment_completed
    Loading.on_train_epoch_end = lambda self: setattr(self.trainer.fit_loop, "_restarting", False)
"""
ANNEALING = """
class Annealing(Module):
    factor = calls = 1
    def on_train_batch_start(self, batch, batch_idx):
        self.calls += 1
        self.factor = 1 / (1 + {})
    def loss(self, batch):
        return self.factor * super().loss(batch)
train(Annealing(), accumulate_grad_batches=2)
"""

CASES = {
    "variables outside a callback": case("""
        steps = []
        train(callbacks=[lightning.callbacks.LambdaCallback(on_train_batch_end=lambda trainer, *_: steps.append(trainer.global_step))])
        torch.save(steps, "steps.pt")
    """),
    "a view of a global tensor, and an open file of arrays": case("""
        import numpy, tempfile
        file = tempfile.TemporaryFile()
        numpy.savez(file, step=1.0)
        file.seek(0)
        data, counts = numpy.load(file), torch.zeros(2)
        first = counts[:1]
        train(callbacks=[lightning.callbacks.LambdaCallback(on_train_batch_end=lambda *_: counts.add_(float(data["step"])))])
        torch.save(first.tolist(), "first.pt")
    """),
    "clipping after the backward pass": case(CLIPPING + "train(Clipping())"),
    "such clipping with accumulation": case(CLIPPING + "train(Clipping(), accumulate_grad_batches=2)", "refused", "on_before_optimizer"),
    "limits": case("""
        trainer = train(max_epochs=-1, max_steps=9, limit_train_batches=4, limit_val_batches=2, val_check_interval=3,
                        check_val_every_n_epoch=None, num_sanity_val_steps=0, inference_mode=False, deterministic=True,
                        limit_test_batches=1, limit_predict_batches=2, default_root_dir="root")
        torch.save([trainer.test(ckpt_path="best"), trainer.predict(ckpt_path="best")], "tested.pt")
    """),
    "accumulation": case("""
        train(accumulate_grad_batches=2, gradient_clip_val=0.05, gradient_clip_algorithm="value", reload_dataloaders_every_n_epochs=1,
              plugins=[lightning.plugins.TorchCheckpointIO()], devices=1, num_nodes=1, precision=32, use_distributed_sampler=False)
    """),
    "an end that only a callback decides": case("""
        stopping = lightning.callbacks.EarlyStopping("error", min_delta=9, patience=1)
        train(max_epochs=None, max_time={"days": 1}, min_epochs=3, min_steps=12, callbacks=[stopping], enable_checkpointing=False)
    """),
    "logger": case("""
        import csv, os
        train(logger=lightning.loggers.CSVLogger("logs", flush_logs_every_n_steps=1), log_every_n_steps=2, enable_autolog_hparams=False)
        path = "logs/lightning_logs/version_0/metrics.csv"
        torch.save([{name: float(row[name]) for name in row if row[name]} for row in csv.DictReader(open(path))], "rows.pt")
        os.remove(path)
    """),
    "a stop on the main trainer": case("""
        class Stopping(lightning.Callback):
            def on_train_batch_end(self, trainer, *_):
                trainer.should_stop = trainer.is_global_zero and trainer.global_step == 8
        train(callbacks=[Stopping()])
    """),
    "development run": case("train(fast_dev_run=4)"),
    "overfitting": case("train(overfit_batches=3, barebones=True)"),
    "every hook": case(
        f"""
        import collections
        class Counting(Module):
            def __init__(self):
                super().__init__()
                self.calls = collections.Counter()
        def counting(name):
            def hook(self, *args, **kwargs):
                self.calls[name, self.global_step] += 1
                return getattr(Module, name)(self, *args, **kwargs)
            return hook
        for name in {_COUNTED}:
            setattr(Counting, name, counting(name))
        module = Counting()
        trainer = train(module)
        trainer.test(module)
        trainer.predict(module)
        torch.save(dict(module.calls), "calls.pt")
    """,
        schedule=RESUMED,
    ),
    "hooks that use the batch": case("""
        class Using(Module):
            seen = total = 0
            def on_before_batch_transfer(self, batch, dataloader_idx):
                return batch[0] + 1, batch[1]
            def transfer_batch_to_device(self, batch, device, dataloader_idx):
                return batch[0].to(device), batch[1]
            def on_after_batch_transfer(self, batch, dataloader_idx):
                return batch[0] / 2, batch[1]
            def on_train_batch_start(self, batch, batch_idx):
                self.seen += len(batch[0])
            def on_train_batch_end(self, outputs, batch, batch_idx):
                self.total += batch[0].sum()
            def loss(self, batch):
                return super().loss(batch) * (1 + self.seen / 100)
        torch.save(train(Using()).model.total, "total.pt")
    """),
    "hooks around the optimizer": case("""
        class Stepping(Module):
            def on_after_batch_transfer(self, batch, dataloader_idx):
                return batch[0] / 2, batch[1]
            def on_before_backward(self, loss):
                loss *= 2
            def backward(self, loss):
                (loss / 3).backward()
            def optimizer_step(self, epoch, batch_idx, optimizer, closure):
                optimizer.step(closure)
                optimizer.param_groups[0]["momentum"] *= 0.9
        train(Stepping())
    """),
    "a hook that changes the batch": case("Module.on_train_batch_start = lambda self, batch, index: [batch[0].mul_(2)]\ntrain()"),
    "a second call of the closure": case(
        "Module.optimizer_step = lambda self, epoch, index, optimizer, closure: [closure(), closure()]\ntrain()", "refused", "twice"
    ),
    "batch normalization": case("train(Module(nn.BatchNorm1d(8)))", "warned", "stay whole.*batch normalization .*--ranks N"),
    "in-batch negatives": case(
        """
        Module.loss = lambda self, batch: (self.layers(batch[0]) @ batch[0][:, :2].T).log_softmax(1).diag().mean().neg()
        train(accumulate_grad_batches=2)
        """,
        "warned",
        "stay whole, so only 2 .* differs by",
        schedule=Schedule(2, ((1, "join"), (3, "replace"), (5, "resume")), has_unequal_shares=True),
    ),
    "a loss that cannot be checked": case(
        """
        Module.training_step = lambda self, batch, batch_idx: self.loss(batch) + batch[0][5, 0]
        train()
        """,
        "warned",
        "stay whole.*could not be checked",
    ),
    "synchronized batch normalization": case("train(Module(nn.BatchNorm1d(8)), sync_batchnorm=True)"),
    "resuming from the job's own checkpoints": case(RESUMING + "resume(2)", schedule=RESUMED),
    "resuming after an epoch": case(RESUMING + "resume()", before=RESUMING + "resume(max_epochs=1)"),
    "resuming within an epoch": case(RESUMING + REPAIRED + "resume(7)", before=RESUMING + "resume(7, max_steps=7)", schedule=RESUMED),
    "training twice": case('train(train(max_steps=3).model, default_root_dir="second")', schedule=RESUMED),
    "training twice with one Trainer": case(
        """
        trainer = train(max_epochs=1)
        trainer.fit_loop.max_epochs = 3
        trainer.fit(trainer.model)
    """,
        schedule=RESUMED,
    ),
    "a checkpoint that the job deletes": case(
        RESUMING
        + """
import pathlib
path = pathlib.Path("saved/last.ckpt")
Loading.on_train_batch_end = lambda *_: path.unlink(missing_ok=True)
train(Loading(), path, enable_checkpointing=False)
""",
        before=RESUMING + "resume(max_epochs=1)",
    ),
    "a checkpoint that is finished": case(RESUMING + "resume()", before=RESUMING + "resume()", schedule=Schedule(2)),
    "a factor for each step": case(ANNEALING.format("self.global_step")),
    "a factor for each accumulated batch": case(ANNEALING.format("batch_idx"), "refused", "changes 'factor' between"),
    "a hook that reads the outputs": case(
        """
        class Scoring(Module):
            total = 0
            def training_step(self, batch, batch_idx):
                return {"loss": self.loss(batch), "scores": self.layers(batch[0]), "unread": len(batch[0])}
            def on_train_batch_end(self, outputs, batch, batch_idx):
                self.total += nn.functional.cross_entropy(outputs["scores"], batch[1]).item()
        torch.save(train(Scoring(), accumulate_grad_batches=2).model.total, "total.pt")
        """,
        schedule=Schedule(3, ((3, "kill"), (6, "kill"))),
    ),
    "a hook that reads the loader": case("""
        class Reading(Module):
            total = 0
            def train_dataloader(self):
                return DataLoader(dataset, 8)
            def on_train_batch_end(self, *_):
                loader = self.trainer.train_dataloader
                self.total += sum(self.loss(batch).item() for batch in loader) / len(loader.sampler)
        torch.save(train(Reading()).model.total, "total.pt")
    """),
    "a process on each device": case('train(strategy="ddp")', "refused", "--ranks N"),
    "a dataset that returns whole batches": case(
        """
        batches = torch.utils.data.BatchSampler(torch.utils.data.RandomSampler(dataset), 8, False)
        Module.train_dataloader = lambda self: DataLoader(dataset, None, sampler=batches, num_workers=1, persistent_workers=True)
        train()
        """,
        schedule=RESUMED,
    ),
    "a loader of its own": case(
        """
        class Batches:
            generator = torch.Generator().manual_seed(1)
            def __len__(self):
                return 5
            def __iter__(self):
                return (dataset[indices] for indices in torch.randperm(38, generator=self.generator).split([3, 9, 12, 8, 6]))
        Module.train_dataloader = lambda self: Batches()
        train(accumulate_grad_batches=2)
        """,
        schedule=Schedule(3, ((4, "replace"),)),
    ),
    "several loaders": case(
        """
        Module.train_dataloader = lambda self: {"all": DataLoader(dataset, 8, True), "few": DataLoader(inputs[:16], 8, True)}
        Module.training_step = lambda self, batch: self.loss(batch["all"]) + self.layers(batch["few"]).square().mean()
        assert list(train(max_epochs=2).train_dataloader) == ["all", "few"]
        """
    ),
    "batches without rows": case(
        """
        Module.train_dataloader = lambda self: [DataLoader(dataset, 8, True), DataLoader(dataset, 10, True)]
        Module.training_step = lambda self, batch: sum(map(self.loss, batch))
        train(max_epochs=2)
        """,
        "warned",
        "stay whole",
    ),
    "a sampler that shuffles in place": case(
        """
        import numpy
        class Shuffling(torch.utils.data.Sampler):
            def __init__(self):
                self.indices, self.random = numpy.arange(38), numpy.random.default_rng(1)
            def __len__(self):
                return 38
            def __iter__(self):
                self.random.shuffle(self.indices)
                return iter(self.indices)
        Module.train_dataloader = lambda self: DataLoader(dataset, 8, sampler=Shuffling())
        train()
        """,
        schedule=RESUMED,
    ),
    "a sampler that anneals floats": case(
        """
        class Moving(torch.utils.data.Sampler):
            def __init__(self):
                self.middle, self.scores = 0.3, torch.linspace(0, 1, 38)
            def __len__(self):
                return 24
            def __iter__(self):
                self.middle += 0.2
                self.scores.mul_(7).frac_()
                return iter((self.scores - self.middle).abs().argsort(stable=True)[:24].tolist())
        Module.train_dataloader = lambda self: DataLoader(dataset, 8, sampler=Moving())
        train()
        """,
        schedule=RESUMED,
    ),
    "float64": case(
        """
        # In float32, no update would change a weight of this size.
        module = Module()
        module.large = nn.Parameter(torch.tensor([2.0**26]))
        module.loss = lambda batch: Module.loss(module, batch) * (module.large[0] - 2**26).exp()
        train(module, precision="64-true", max_epochs=2)
        torch.save(module.large - 2**26, "change.pt")
        """,
        schedule=RESUMED,
        tolerance=1e-6,
    ),
    "float64 as the default type": case("torch.set_default_dtype(torch.float64)\ntrain(precision=64, max_epochs=2)", tolerance=1e-6),
    "copies and pickles": case(
        """
        import copy, pickle, shutil
        def check(value):
            pickled = pickle.dumps(value)
            assert b"gradmesh." not in pickled and b"gradmesh_" not in pickled
            return pickle.loads(pickled)
        Module.on_train_batch_end = lambda self, *_: check(copy.deepcopy([self, self.logger]))
        logger = lightning.loggers.CSVLogger("logs")
        trainer = train(Module(nn.BatchNorm1d(8)), logger=logger, sync_batchnorm=True, max_epochs=1, enable_checkpointing=False)
        shutil.rmtree("logs")
        torch.save([check(trainer).global_step, check(copy.deepcopy(trainer)).train_dataloader.batch_size], "loaded.pt")
        """,
        schedule=Schedule(2),
    ),
    "FSDP": case('train(strategy="fsdp")', "refused", "mesh run.*--shard"),
}
