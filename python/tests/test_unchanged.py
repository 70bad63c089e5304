# also runs in: oldest_libraries
"""What a trainer does around a script that does not import gradmesh: its refusal, modules, signals and the preparation of data."""

import os
import sys
from pathlib import Path

import pytest
import torch
from generated.results import first_difference
from generated.runner import Schedule, compare, run_in_fork
from local_job import LocalJob, ScriptError, train
from unchanged import hf_cases, lightning_cases
from unchanged.case import IGNORED

from gradmesh_engine.compat.adapting import LIGHTNING_NAMES

pytest.importorskip("transformers")
pytest.importorskip("pytorch_lightning")

SETUP = """import torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 1)
"""
PLAIN = """def update():
    try:
        optimizer.step()
    except BaseException:
        pass
for epoch in range(2):
    for batch in range(3):
        update()
"""
PORTED = """import gradmesh
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(2):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(4, 1), 2)):
        for batch in step:
            model(batch).mean().backward()
        optimizer.step()
"""
# The folder exists only while one process is in the function.
DOWNLOAD = """
import os, time
def download(*_):
    os.mkdir("busy")
    time.sleep(0.3)
    with open("calls", "a") as file:
        file.write("x")
    os.rmdir("busy")
"""


def test_a_plain_loop_stops_at_its_first_step_with_its_line():
    with pytest.raises(ScriptError, match=r"^train\.py:10: .* use mesh python \S*train\.py; .*attach\.md"):
        train(SETUP + PLAIN, adapts=True)


def test_a_project_that_imports_gradmesh_may_train_alone_before_it_attaches():
    assert train(SETUP + PLAIN + PORTED)[1] == []


def test_the_trainer_of_such_a_project_is_left_alone():
    (warning,) = train(lightning_cases.case("train(max_steps=2)\n" + SETUP + PORTED).script())[1]
    assert "is not adapted" in warning


def test_a_trainer_that_an_import_of_gradmesh_leaves_alone_stops_at_its_first_step():
    job = LocalJob(lightning_cases.case("import helper\ntrain(max_steps=2)").script())
    (job.folder / "model/source/helper.py").write_text("from gradmesh import one_at_a_time\n")
    with pytest.raises(ScriptError, match=r"^helper\.py imports gradmesh"), job:
        pass


def test_a_script_that_imports_gradmesh_by_a_computed_name_may_train_alone_first():
    attaches = PORTED.replace("import gradmesh\n", "").replace("gradmesh.", "helper.gradmesh.")
    job = LocalJob(SETUP + "helper = __import__('helper')\n" + PLAIN + attaches, adapts=True)
    (job.folder / "model/source/helper.py").write_text("import gradmesh\n")
    with job:
        assert job.run(2).step == 2 and job.warnings == []


def test_the_first_step_names_an_unrelated_file_that_imports_gradmesh():
    job = LocalJob(SETUP + PLAIN)
    (job.folder / "model/source/old.py").write_text("import os, gradmesh\n")
    with pytest.raises(ScriptError, match="ended without"), job:
        pass
    (warning,) = (text for method, text in job.notices if method == "warn")
    assert "old.py" in warning


def test_an_error_of_an_unchanged_script_gives_advice_in_its_own_terms():
    script = """
class Scaled(Module):
    def configure_optimizers(self):
        return torch.optim.SGD([*self.parameters(), torch.nn.Parameter(torch.ones(1))], 0.1)
train(Scaled())
"""
    with pytest.raises(ScriptError, match=r"parameters that are outside the model; add them to it$"):
        train(lightning_cases.case(script).script(), adapts=True)


def test_a_module_runs_as_with_python_and_the_log_names_the_global_batch():
    with LocalJob(hf_cases.case("assert __spec__.name == 'train'\ntrain()").script(), adapts=True, file="-m train") as job:
        assert "adapted: Trainer; the global batch has 12 samples" in job.loop["summary"][0]
        assert "attach" not in " ".join(job.loop["summary"])
    with pytest.raises(ScriptError, match="there is no module named 'absent'"):
        train("", file="-m absent.train")


def test_an_installed_command_runs_from_its_own_file(tmp_path, monkeypatch):
    command = tmp_path / "fit-tool"
    command.write_text(lightning_cases.case("import sys\ntrain(max_steps=int(sys.argv[1]))").script())
    command.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    with LocalJob("", adapts=True, file="-x fit-tool", scriptArgs=["2"]) as job:
        assert job.run().step == 2
    with pytest.raises(ScriptError, match="there is no command named 'absent-tool'"):
        train("", file="-x absent-tool")


@pytest.fixture
def child(tmp_path, monkeypatch):
    """Returns the lines that start a program which trains."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1] / "gradmesh_engine/startup"), prepend=os.pathsep)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    (tmp_path / "child.py").write_text(SETUP + PLAIN + "open('finished', 'w')")
    return "import subprocess, sys\nsubprocess.call([sys.executable, 'child.py', '--name', 'a b'])\n"


def test_the_child_of_a_launcher_stops_at_its_first_step_and_the_error_has_its_command(child, tmp_path, monkeypatch):
    for name in ("transformers.trainer", "pytorch_lightning", "lightning.pytorch"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    with pytest.raises(ScriptError, match=r"directly: mesh train child\.py -- --name 'a b'"):
        train(child, adapts=True, cwd=tmp_path)
    assert not (tmp_path / "finished").exists()


def test_a_script_with_a_trainer_may_train_in_a_child_first(child, tmp_path):
    train(lightning_cases.case(child + "train(max_steps=1)").script(), adapts=True, cwd=tmp_path)
    assert (tmp_path / "finished").exists()


@pytest.mark.parametrize(("cases", "package"), [(hf_cases, "transformers"), (lightning_cases, "pytorch_lightning")])
def test_a_trainer_that_is_too_old_is_refused_with_the_command_for_mesh_python(cases, package):
    script = cases.case(f"import sys\nsys.modules['{package}'].__version__ = '1.9.0'\ntrain()").script()
    with pytest.raises(ScriptError, match=r"has 1\.9\.0; .* use mesh python \S*train\.py --name 'a b'"):
        train(script, adapts=True, scriptArgs=["--name", "a b"])


def test_manual_optimization_is_refused_with_the_command_for_mesh_python():
    script = lightning_cases.case("module = Module()\nmodule.automatic_optimization = False\ntrain(module, devices=1)").script()
    with pytest.raises(ScriptError, match=r"automatic optimization; use mesh python \S*train\.py$"):
        train(script, adapts=True)


@pytest.mark.parametrize("how", ["backward", "grad"])
def test_a_loop_without_an_optimizer_is_refused_within_its_first_steps(tmp_path, how):
    def script():
        # Other tests have imported the frameworks into this process.
        for name in ("transformers.trainer", *LIGHTNING_NAMES):
            sys.modules.pop(name, None)
        weight = torch.ones(3, requires_grad=True)
        for step in range(100):
            (tmp_path / "step").write_text(str(step))
            loss = weight.square().sum()
            gradient = torch.autograd.grad(loss, weight)[0] if how == "grad" else loss.backward() or weight.grad
            weight.data -= 0.1 * gradient

    with pytest.raises(ScriptError, match=r"would run this training loop alone; use mesh python \S*train\.py --lr 1;"):
        train(script, adapts=True, scriptArgs=["--lr", "1"])
    assert int((tmp_path / "step").read_text()) < 5


def test_sigterm_does_not_end_lightning():
    lines = """
        import signal
        signal.signal(signal.SIGTERM, lambda *_: None)
        Module.on_train_batch_end = lambda *_: signal.raise_signal(signal.SIGTERM)
        train(max_epochs=1)
    """
    with LocalJob(lightning_cases.case(lines).script(), adapts=True) as job:
        job.finish()
        assert torch.load(job.cwd / "result.pt")[1] == 5


def test_a_script_that_exits_on_sigterm_is_lost_and_not_done():
    handler = "import signal, sys\nsignal.signal(signal.SIGTERM, lambda *_: sys.exit())\n"
    with pytest.raises(AssertionError, match="process has died"):
        train(SETUP + handler + PORTED + "        signal.raise_signal(signal.SIGTERM)\n")


SFT = """
import datasets, tokenizers, transformers, trl
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(word): word for word in range(16)}, "0"))
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="0", pad_token="0")
data = datasets.Dataset.from_list([{"input_ids": row[mask].tolist()} for row, mask in zip(tokens, masks)])
sizes = dict(per_device_train_batch_size=6, gradient_accumulation_steps=2, max_steps=3, include_num_input_tokens_seen="all")
arguments = trl.SFTConfig("out", **sizes, optim="sgd", learning_rate=0.1, logging_steps=1, use_cpu=True, bf16=False)
trl.SFTTrainer(create().model, arguments, train_dataset=data, processing_class=tokenizer).train()
"""


@pytest.mark.parametrize("lines", ["train(max_steps=3, include_num_input_tokens_seen='non_padding')", SFT], ids=["Trainer", "TRL"])
def test_the_statistics_are_stocks_with_cut_batches_and_if_the_group_changes_right_after_a_step(lines, tmp_path):
    if lines is SFT:
        pytest.importorskip("trl.trainer.sft_trainer")
    script, stock, folder = hf_cases.case(lines).script(), tmp_path / "stock", tmp_path / "job"
    assert run_in_fork(script, stock) is None
    folder.mkdir()
    with LocalJob(script, 3, cwd=folder, adapts=True) as job:
        job.run(1).interrupts_sums = True
        job.run(1).interrupts_sums = False
        job.finish()
        assert job.warnings == []
    assert first_difference(stock, folder, ignored=rf"{IGNORED}|README") is None


def test_without_an_auxiliary_loss_a_trainer_reads_only_its_own_batches():
    lines = """
        class Mine(Trainer):
            def compute_loss(self, model, inputs, num_items_in_batch):
                return model(**inputs, num_items_in_batch=num_items_in_batch.clamp(min=1)).loss
        class Noting(list):
            def __getitem__(self, index):
                with open("reads", "a") as file:
                    file.write("x")
                return super().__getitem__(index)
        train(Mine, Noting(texts * 2))
    """
    with LocalJob(hf_cases.case(lines).script(), 2, adapts=True) as job:
        (job.run(2).cwd / "reads").unlink()
        assert (job.run(1).cwd / "reads").read_text() == "x" * 12


def test_an_auxiliary_loss_is_named_with_ranks():
    _, warnings = train(
        hf_cases.case(hf_cases.PER_SAMPLE + "train(Mine, max_steps=1)").script(), adapts=True, ranks=2, acceptDifferences=True
    )
    assert len(warnings) == 1 and "counts by each batch's labels" in warnings[0]


PREPARATIONS = {
    "plain": (DOWNLOAD + "import gradmesh\nwith gradmesh.one_at_a_time():\n    download()\n" + SETUP + PORTED, 2),
    "hf": (hf_cases.case(DOWNLOAD + "with create().args.main_process_first():\n    download()\ntrain()").script(), 2),
    "lightning": (lightning_cases.case(DOWNLOAD + "Module.prepare_data = download\ntrain()").script(), 1),
}


@pytest.mark.parametrize(("script", "calls"), PREPARATIONS.values(), ids=PREPARATIONS)
def test_the_trainers_of_a_machine_prepare_their_data_one_at_a_time(script, calls, tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with LocalJob(script, 2, adapts=True) as job:
        assert (job.cwd / "calls").read_text() == "x" * calls


def test_all_trainers_have_what_a_callback_stores_on_the_main_one():
    lines = """
        import time
        class Best(lightning.Callback):
            best = 9
            def __init__(self):
                self.durations = []
            def on_train_batch_end(self, trainer, module, outputs, *_):
                self.durations.append(time.process_time())
                if trainer.is_global_zero:
                    self.best = min(self.best, -outputs["loss"])
        best = Best()
        train(callbacks=[best], max_epochs=2)
        torch.save([best.best, len(best.durations)], "best.pt")
    """
    case = lightning_cases.case(lines, schedule=Schedule(2, ((8, "kill"),)))
    case.check()
    with LocalJob(case.script(), 2, adapts=True) as job:
        assert job.run(2).have_equal_states()


WORLD = """
class Scaling(Module):
    def train_dataloader(self):
        return DataLoader(torch.utils.data.Subset(dataset, range(32)), 8 // self.trainer.world_size)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1 * self.trainer.num_devices * {})
train(Scaling(), max_epochs=1, enable_checkpointing=False, {})
"""


def test_a_script_that_asks_for_devices_gets_as_many_ranks_and_sees_their_world():
    alone = lightning_cases.case(WORLD.format(2, "")).script()
    script = lightning_cases.case(WORLD.format(1, "devices=2, num_nodes=2")).script()
    outcome = compare(alone, script, Schedule(2), adapts=True)
    assert outcome.kind == "right", outcome.detail


def test_a_script_that_uses_its_rank_sees_one_process_and_is_told_so():
    _, warnings = train(
        lightning_cases.case(WORLD.format("(1 + self.global_rank)", "devices=2")).script(), adapts=True, acceptDifferences=True
    )
    assert len(warnings) == 2
    assert "num_devices is 1 and not 2, because the script uses global_rank" in warnings[0]
    assert "world_size is 1" in warnings[1]
