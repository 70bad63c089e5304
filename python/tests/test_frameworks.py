# also runs in: newest_libraries, unchanged
"""The adapters give the results of Hugging Face's Trainer and of Lightning, alone and under torchrun."""

import inspect
import re

import pytest
import torch
from emulated_cuda import machine_or_skip
from local_job import LocalJob, train, train_through_churn
from problems import assert_same, distance, samples
from processes import under_torchrun
from receiver import counting_early_deliveries
from test_accelerate import Run
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, TensorDataset
from unchanged import hf_cases, lightning_cases

from gradmesh_engine.devices.transfers import Transfers

transformers = pytest.importorskip("transformers")
accelerate = pytest.importorskip("accelerate")
lightning = pytest.importorskip("pytorch_lightning")

# These classes are imported on first use, which would happen again in every forked process.
from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments  # noqa: E402

import gradmesh.accelerate  # noqa: E402
import gradmesh.hf  # noqa: E402
import gradmesh.lightning  # noqa: E402


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def language_model(trainer_class, count=48, **options):
    """Trains GPT-2 on texts of unequal length."""
    torch.manual_seed(0)
    tokens = torch.randint(16, (count, 8))
    labels = tokens.masked_fill(torch.arange(8) >= torch.randint(2, 9, (count, 1)), -100)
    sizes = {"vocab_size": 16, "n_positions": 8, "n_embd": 8, "n_layer": 1, "n_head": 2, "bos_token_id": 0, "eos_token_id": 0}
    model = GPT2LMHeadModel(GPT2Config(**sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0))
    return run_trainer(trainer_class, model, [{"input_ids": x, "labels": y} for x, y in zip(tokens, labels, strict=True)], **options)


class Pairs(nn.Module):
    """The other pairs of a batch are each pair's negatives."""

    def __init__(self):
        super().__init__()
        self.encoder = nn.Linear(4, 4)

    def forward(self, query, passage):
        return {"loss": functional.cross_entropy(self.encoder(query) @ passage.T, torch.arange(len(query)))}


def embedding_model(trainer_class, **options):
    torch.manual_seed(0)
    return run_trainer(trainer_class, Pairs(), [{"query": x, "passage": x.flip(0)} for x in samples(48)[0]], **options)


def run_trainer(trainer_class, model, dataset, **options):
    quiet = {"save_strategy": "no", "disable_tqdm": True, "report_to": [], "use_cpu": not torch.cuda.is_available()}
    sizes = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2, "num_train_epochs": 3}
    # Adam would amplify the rounding errors of the keys' biases, whose true gradients are zero.
    arguments = TrainingArguments("unused", optim="sgd", learning_rate=0.1, warmup_steps=3, **quiet, **sizes | options)
    trainer = trainer_class(model, arguments, train_dataset=dataset)
    trainer.train()
    return {"steps": torch.tensor(trainer.state.global_step), **model.cpu().state_dict()}


@pytest.mark.parametrize("options", [{"count": 50}, {"max_steps": 11, "seed": 7}])
def test_the_trainer_ends_like_the_stock_one(options):
    expected = language_model(transformers.Trainer, **options)
    assert_same(language_model(gradmesh.hf.Trainer, **options), expected)
    result, warnings = train_through_churn(lambda: language_model(gradmesh.hf.Trainer, **options))
    assert_same(result, expected)
    assert warnings == []


@pytest.mark.parametrize("problem", [language_model, embedding_model])
def test_the_trainer_with_ranks_ends_like_the_stock_one_under_torchrun(problem):
    def stock(_rank, _ranks):
        # A fork would otherwise keep the state of an earlier test's single process.
        from accelerate.state import AcceleratorState

        AcceleratorState._reset_state(reset_partial_state=True)
        return problem(transformers.Trainer, ddp_backend="gloo")

    expected = under_torchrun(stock, 2)
    assert distance(expected, problem(transformers.Trainer)) > 1e-3
    assert_same(train(lambda: problem(gradmesh.hf.Trainer), 1, ranks=2)[0], expected)
    result, warnings = train_through_churn(lambda: problem(gradmesh.hf.Trainer), ranks=2)
    assert_same(result, expected)
    assert warnings == []


def test_the_trainer_warns_of_in_batch_negatives_without_ranks():
    _, warnings = train(lambda: embedding_model(gradmesh.hf.Trainer, gradient_accumulation_steps=1), 2)
    assert len(warnings) == 1 and "--ranks" in warnings[0]


class Classifier(lightning.LightningModule):
    """Its loss depends on Lightning's counters, and its learning rate on the validation."""

    def __init__(self, class_weights):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))
        self.class_weights = class_weights

    def training_step(self, batch, _index):
        loss = functional.cross_entropy(self.layers(batch[0]), batch[1], self.class_weights)
        self.log("loss", loss, on_epoch=True)
        return loss * (1 + self.current_epoch % 2 + self.global_step % 3)

    def validation_step(self, batch, _index):
        self.log("validation", functional.cross_entropy(self.layers(batch[0]), batch[1]), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.05, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.9, patience=0, threshold=0.9)
        return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "validation"}


def run_lightning(strategy, count=48, class_weights=None, shuffle=False, accelerator="cpu", **options):
    torch.manual_seed(0)
    module, dataset = Classifier(class_weights), TensorDataset(*samples(count))
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(strategy=strategy, accelerator=accelerator, max_epochs=3, gradient_clip_val=1, **quiet, **options)
    order = torch.Generator().manual_seed(3)
    # The sampler that Lightning would add for several processes always shuffles.
    sampler = DistributedSampler(dataset, shuffle=False) if strategy == "ddp" else None
    trainer.fit(module, DataLoader(dataset, 8, shuffle, sampler, generator=order), DataLoader(dataset, batch_size=8))
    return {"steps": torch.tensor(trainer.global_step), **module.cpu().state_dict()}


@pytest.mark.parametrize("options", [{"count": 41, "shuffle": True}, {"class_weights": torch.tensor([1.0, 5.0]), "max_steps": 11}])
def test_lightning_ends_like_the_stock_one(options):
    expected = run_lightning("auto", **options)
    result, warnings = train_through_churn(lambda: run_lightning(gradmesh.lightning.Strategy("cpu"), **options))
    assert_same(result, expected)
    assert warnings == []


@pytest.mark.parametrize(
    "script",
    [
        lambda: language_model(gradmesh.hf.Trainer, max_steps=3),
        lambda: run_lightning(gradmesh.lightning.Strategy("cpu"), max_steps=3),
        lambda: Run(gradmesh.accelerate.Accelerator, TensorDataset(*samples(48))).script(),
    ],
)
def test_an_adapter_delivers_gradients_during_each_backward_pass(script):
    with LocalJob(counting_early_deliveries(script), 2) as job:
        _, early_steps = job.finish()
        assert (early_steps, job.withdrawals) == (job.step, 0)


def test_lightning_with_ranks_ends_like_its_ddp_strategy():
    expected = under_torchrun(lambda _rank, ranks: run_lightning("ddp", devices=ranks), 2)
    assert distance(expected, run_lightning("auto")) > 1e-3
    assert_same(train_through_churn(lambda: run_lightning(gradmesh.lightning.Strategy("cpu")), ranks=2)[0], expected)


@pytest.mark.parametrize(
    ("adapter", "base"),
    [
        (gradmesh.hf.TrainerMixin, transformers.Trainer),
        (gradmesh.lightning.Strategy, lightning.strategies.SingleDeviceStrategy),
        (gradmesh.accelerate.Accelerator, accelerate.Accelerator),
    ],
)
def test_the_names_that_an_adapter_adds_cannot_collide_with_those_of_its_framework_or_of_a_subclass(adapter, base):
    """Python makes a name with two leading underscores unique to its class."""
    attribute = re.compile(r"self\.(\w+)(?=(?:: [^=\n]+)? = |, self\.)")
    own = {name for name in (*attribute.findall(inspect.getsource(adapter)), *vars(adapter)) if "__" not in name}
    source = "".join(inspect.getsource(kind) for kind in base.__mro__ if kind is not object)
    inherited = {*dir(base), *re.findall(r"self\.(\w+)", source)}
    assert own - inherited - {"_abc_impl"} == ({"job", "epochs", "steps"} if base is accelerate.Accelerator else {"job"})


def test_the_trainer_has_each_private_method_that_the_adapter_overrides():
    """An override of a method that no longer exists would silently do nothing."""
    overridden = {"_run_epoch", "_finalize_training", "_load_rng_state", "_save_checkpoint", "_maybe_log_save_evaluate", "_evaluate"}
    overridden |= {"_inner_training_loop", "_init_training_state", "_track_num_input_tokens"}
    assert overridden <= set(vars(transformers.Trainer)) & set(vars(gradmesh.hf.TrainerMixin))
    replaced = {"epoch", "steps_in_epoch", "resume_from_checkpoint", "epochs_trained", "train_dataloader", "steps_trained_in_current_epoch"}
    assert replaced <= set(inspect.signature(transformers.Trainer._run_epoch).parameters)


@pytest.mark.parametrize("name", ["_train_batch_size", "_globalstep_last_logged", "_tr_loss", "_total_loss_scalar"])
def test_the_trainer_has_each_private_attribute_that_the_adapter_sets(name):
    assert f"self.{name}" in inspect.getsource(transformers.Trainer)


def test_lightning_has_each_private_attribute_that_the_adapter_uses():
    found = {}

    class Probe(lightning.Callback):
        def on_train_batch_start(self, trainer, module, *_):
            loop = trainer.fit_loop
            found["counters"] = (loop.epoch_loop._batches_that_stepped, loop._data_fetcher.fetched > 0)
            found["loaders"] = len(loop._combined_loader.flattened)
            found["names"] = "_current_fx_name" in vars(module) and loop._can_stop_early and not loop._should_accumulate()
            found["batch"] = module._apply_batch_transfer_handler(module._on_before_batch_transfer([1]))
            found["saved"] = lightning.callbacks.ModelCheckpoint()._last_global_step_saved

    run_lightning("auto", callbacks=[Probe()], max_steps=3)
    assert found == {"counters": (2, True), "loaders": 1, "names": True, "batch": [1], "saved": 0}


def on_trainers_that_see_all_gpus():
    return [
        train(lambda: language_model(gradmesh.hf.Trainer, max_steps=4), 2),
        train(lambda: run_lightning(gradmesh.lightning.Strategy(), accelerator="cuda", devices=1), 2),
        train(lambda: Run(gradmesh.accelerate.Accelerator).script()["weights"], 2),
    ]


def test_each_adapter_ends_like_the_cpu_on_a_node_with_several_gpus(tmp_path, monkeypatch):
    machine = machine_or_skip(tmp_path, gpus=2)
    results, warnings = zip(*machine.call(on_trainers_that_see_all_gpus), strict=True)
    assert warnings == ([], [], [])
    trainers = [process for process in machine.processes() if len(process.steps) > 3]
    assert len(trainers) == 6 and not any(process.races for process in trainers)
    source, first = inspect.getsourcelines(Transfers._await_copies)
    awaiting_buckets = {f"devices/transfers.py:{first + offset}" for offset in range(len(source))}
    for process in trainers:
        # This is the first step that does not check the loss.
        lines = [event.line for event in process.steps[3].of_kind("sync")]
        # Another thread waits for each bucket of gradients while the backward pass goes on.
        for_buckets = sum(line in awaiting_buckets for line in lines)
        assert for_buckets <= 4 and len(lines) - for_buckets <= 15, " ".join(lines)
    (tmp_path / "stock").mkdir()
    monkeypatch.chdir("stock")
    assert_same(results[0], language_model(transformers.Trainer, max_steps=4))
    assert_same(results[1], run_lightning("auto"))
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    assert_same(results[2], Run(accelerate.Accelerator).stock()["weights"])
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    accelerate.state.GradientState._reset_state()


ON_TWO_GPUS = {
    "trainer": (hf_cases, "train(use_cpu=False)", 2),
    "trainer on a CPU": (hf_cases, "train(use_cpu=True)", None),
    "selected GPU": (hf_cases, "import os\nos.environ['CUDA_VISIBLE_DEVICES'] = '1'\ntrain(use_cpu=False)", None),
    "spread model": (hf_cases, "options = dict(device_map='auto')\ntrain(use_cpu=False)", None),
    "lightning": (lightning_cases, "train(accelerator='auto', devices='auto')", 2),
    "one device": (lightning_cases, "train(accelerator='auto', devices=1)", None),
}


@pytest.mark.parametrize(("cases", "code", "ranks"), ON_TWO_GPUS.values(), ids=ON_TWO_GPUS)
def test_a_script_has_a_batch_for_each_gpu_that_it_would_use_under_plain_python(cases, code, ranks):
    script = cases.case(code).script()
    assert_same(train(script, adapts=True, localGpus=2)[0], train(script, adapts=True, ranks=ranks)[0])


class SampleStream(IterableDataset):
    def __len__(self):
        return len(samples()[0])

    def __iter__(self):
        return ({"inputs": inputs, "labels": label} for inputs, label in zip(*samples(), strict=True))


class StreamClassifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(4, 2)

    def forward(self, inputs, labels):
        return {"loss": functional.cross_entropy(self.layer(inputs), labels)}

    def training_step(self, batch):
        return self(**batch)["loss"] / (1 + self.global_step)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.3)


def stream_with_lightning(is_stock):
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}
    strategy = "auto" if is_stock else gradmesh.lightning.Strategy()
    model, trainer = StreamClassifier(), lightning.Trainer(max_epochs=1, accelerator="cpu", strategy=strategy, **quiet)
    trainer.fit(model, DataLoader(SampleStream(), 4))
    return {"weights": model.state_dict(), "step": trainer.global_step}


def stream_with_hugging_face(is_stock):
    quiet = {"disable_tqdm": True, "report_to": [], "use_cpu": True, "save_strategy": "no"}
    arguments = TrainingArguments("out", num_train_epochs=1, per_device_train_batch_size=4, optim="sgd", learning_rate=0.3, **quiet)
    trainer = (transformers.Trainer if is_stock else gradmesh.hf.Trainer)(StreamClassifier(), arguments, train_dataset=SampleStream())
    trainer.train()
    return {"weights": trainer.model.state_dict(), "step": trainer.state.global_step}


@pytest.mark.parametrize("fit", [stream_with_lightning, stream_with_hugging_face])
def test_a_joiner_that_has_read_its_stream_ahead_continues_at_the_groups_step(fit, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with LocalJob(lambda: fit(False)) as job:
        job.run(2).join_after_reading_ahead(2)
        assert job.run(1).have_equal_states()
        job.kill_and_continue(0)
        assert_same(job.finish(), fit(True))
    assert job.restarts == 0


@pytest.mark.parametrize("fit", [lambda: language_model(gradmesh.hf.Trainer), lambda: run_lightning(gradmesh.lightning.Strategy("cpu"))])
def test_a_stop_runs_finally_blocks_but_not_the_code_after_training(fit, tmp_path):
    def script():
        try:
            fit()
            (tmp_path / "final.txt").touch()
        finally:
            (tmp_path / "cleanup.txt").touch()

    with LocalJob(script, 1) as job:
        assert not job.run(2).settle(unwinds=False)
        assert not list(tmp_path.glob("*.txt"))
        assert job.settle(unwinds=True)
    assert [path.name for path in tmp_path.glob("*.txt")] == ["cleanup.txt"]
