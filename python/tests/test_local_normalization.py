"""With `--local-batch-norm`, a script gets the weights of DistributedDataParallel at its own global batch."""

import re

import pytest
import torch
from local_job import LocalJob
from processes import under_torchrun
from torch import nn
from unchanged.lightning_cases import case

pytest.importorskip("pytorch_lightning")

ORDERED = "Module.train_dataloader = lambda self: DataLoader(TensorDataset(*dataset[:36]), 12)\n"
PLAIN = "layer = nn.BatchNorm1d(8)\n"
UNTRACKED = "layer = nn.BatchNorm1d(8, track_running_stats=False)\n"
TIMM = "from timm.layers import BatchNormAct2d\nlayer = nn.Sequential(nn.Unflatten(1, (2, 2, 2)), BatchNormAct2d(2), nn.Flatten())\n"
COUPLED = "Module.loss = lambda self, batch: (self.layers(batch[0]) @ batch[0][:, :2].T).log_softmax(1).diag().mean().neg()\n"
LIGHTNING = "train(Module(layer))"
TRAINER = """
import transformers
class Model(nn.Module):
    def forward(self, rows, labels):
        return {"loss": nn.functional.cross_entropy(self.layers(rows), labels)}
class Ordered(transformers.Trainer):
    def _get_train_sampler(self, *_):
        return torch.utils.data.SequentialSampler(self.train_dataset)
model = Model()
model.layers = Module(layer).layers
optimizer = torch.optim.SGD(model.parameters(), 0.2, momentum=0.5)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.8)
arguments = transformers.TrainingArguments("out", per_device_train_batch_size=12, max_grad_norm=0, use_cpu=True, report_to=[])
samples = [{"rows": row, "labels": label} for row, label in zip(*dataset[:36])]
Ordered(model, arguments, train_dataset=samples, optimizers=(optimizer, schedule)).train()
torch.save([model.state_dict()], "result.pt")
"""


def under_ddp(lines, ranks):
    """Returns the state of a plain loop, with the mean of the ranks' running statistics."""

    def loop(rank, ranks):
        names = {}
        exec(case(lines).script(), names)
        module = names["Module"](names["layer"])
        (optimizer,), (schedule,) = module.configure_optimizers()
        layers = module.layers
        module.layers = nn.parallel.DistributedDataParallel(layers, broadcast_buffers=False)
        for _ in range(3):
            for batch in module.train_dataloader():
                optimizer.zero_grad()
                module.loss([tensor.chunk(ranks)[rank] for tensor in batch]).backward()
                optimizer.step()
            schedule.step()
        for buffer in filter(torch.is_floating_point, layers.buffers()):
            torch.distributed.all_reduce(buffer.div_(ranks))
        return layers.state_dict(prefix="layers.")

    return under_torchrun(loop, ranks)


def on_trainers(lines, trainers, is_local=True):
    with LocalJob(case(lines).script(), trainers, adapts=True, localBatchNorm=is_local) as job:
        job.finish()
        return torch.load(job.folder / "result.pt")[0], " ".join(job.warnings)


@pytest.mark.parametrize(
    ("layer", "program", "trainers", "package"),
    [(PLAIN, LIGHTNING, 3, "torch"), (UNTRACKED, LIGHTNING, 2, "torch"), (TIMM, LIGHTNING, 2, "timm"), (PLAIN, TRAINER, 2, "transformers")],
    ids=["Lightning", "no running statistics", "timm", "the Trainer"],
)
def test_the_weights_are_those_of_ddp(layer, program, trainers, package):
    pytest.importorskip(package)
    state, warnings = on_trainers(ORDERED + layer + program, trainers)
    # Each trainer has at most 6 of the 12 samples.
    assert re.fullmatch(rf"on {trainers} trainers, batch normalization sees {12 // trainers} samples at once.* --trainers 1, .*", warnings)
    torch.testing.assert_close(state, under_ddp(ORDERED + layer, trainers))


def test_the_default_is_exact_and_names_the_option_first():
    lines = ORDERED.replace(", 12)", ", 18)") + PLAIN
    state, warnings = on_trainers(lines + LIGHTNING, 2, is_local=False)
    assert warnings.index("--local-batch-norm") < warnings.index("up to 2 times") < warnings.index("--ranks")
    torch.testing.assert_close(state, under_ddp(lines, 1))
    assert on_trainers(lines + LIGHTNING, 2)[1] == ""


def test_the_option_is_not_advised_for_few_samples():
    _, warnings = on_trainers(ORDERED + PLAIN + LIGHTNING, 3, is_local=False)
    assert warnings.index("--ranks") < warnings.index("--local-batch-norm would normalize only 4 samples")


@pytest.mark.parametrize("is_local", [True, False])
def test_another_coupling_still_keeps_the_batches_whole(is_local):
    state, warnings = on_trainers(ORDERED + COUPLED + PLAIN + LIGHTNING, 2, is_local)
    assert "stay whole" in warnings and "--local-batch-norm" not in warnings
    torch.testing.assert_close(state, under_ddp(ORDERED + COUPLED + PLAIN, 1))


def test_a_script_that_synchronizes_keeps_doing_so():
    state, warnings = on_trainers(ORDERED + PLAIN + "train(Module(layer), sync_batchnorm=True)", 2)
    assert "--local-batch-norm has no effect" in warnings
    torch.testing.assert_close(state, under_ddp(ORDERED + PLAIN, 1))


def test_a_short_batch_stays_in_pairs_and_a_single_sample_gets_a_warning():
    lines = "Module.train_dataloader = lambda self: DataLoader(TensorDataset(*dataset[:11]), 4)\n" + PLAIN + LIGHTNING
    with LocalJob(case(lines).script(), 2, adapts=True, localBatchNorm=True, acceptDifferences=True) as job:
        assert job.run(3).warnings == []
        job.join()
        job.run(2).kill()
        assert job.run(2).have_equal_states()
        job.finish()
        assert "a single sample" in str(job.warnings)
