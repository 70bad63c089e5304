# also runs in: newest_libraries, oldest_libraries, unchanged
"""The table of the frameworks' arguments and hooks is complete, and scripts that use them end as they do under stock PyTorch."""

import dataclasses
import inspect
import os
import re

import pytest
from generated.runner import compare
from local_job import train
from unchanged import hf_cases, lightning_cases
from unchanged.case import CHURN, HAS_ALL, IGNORED

from gradmesh_engine.compat import surface

transformers = pytest.importorskip("transformers")
accelerate = pytest.importorskip("accelerate")
lightning = pytest.importorskip("pytorch_lightning")

# Each fork would otherwise import these again.
import unchanged.hf_program  # noqa: E402, F401

import gradmesh.accelerate  # noqa: E402
import gradmesh.hf  # noqa: E402
import gradmesh.lightning  # noqa: E402, F401
from gradmesh_engine.compat.lightning import hook_names  # noqa: E402

CASES = {f"{case.program}: {name}": case for cases in (hf_cases, lightning_cases) for name, case in cases.CASES.items()}
# The slow step `unchanged` of .ci/run has all cases.
USUAL = ["hf: own training_step and a moving average", "hf: DeepSpeed", "lightning: clipping after the backward pass"]
USUAL += ["hf: an auxiliary loss in cut batches", "hf: variables outside a callback"]
USUAL += ["lightning: batches without rows", "lightning: float64", "lightning: copies and pickles"]
TURNS = 6

ACCELERATE = """
import torch
from accelerate import utils
from {package} import Accelerator
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
accelerator = Accelerator(cpu=True, {arguments})
loader = torch.utils.data.DataLoader(torch.randn(38, 4), 8, shuffle=True)
model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)
{loops}
    accelerator.save_state("state")
"""
STOCK_LOOPS = """
for epoch in range(3):
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(batch).square().mean())
            optimizer.step(); optimizer.zero_grad()
            if accelerator.sync_gradients:
                scheduler.step()
"""
PORTED_LOOPS = """
for epoch in accelerator.epochs(3):
    for step in accelerator.steps(loader):
        for batch in step:
            accelerator.backward(model(batch).square().mean())
        optimizer.step(); optimizer.zero_grad(); scheduler.step()
"""
ACCELERATOR_CASES = [
    "gradient_accumulation_steps=2, project_dir='run', project_config=utils.ProjectConfiguration(automatic_checkpoint_naming=True)",
    "gradient_accumulation_plugin=utils.GradientAccumulationPlugin(2), step_scheduler_with_optimizer=False, "
    "dataloader_config=utils.DataLoaderConfiguration(use_seedable_sampler=True, split_batches=True)",
]
TABLES = {
    "fields": (surface.HF_ARGUMENTS, [field.name for field in dataclasses.fields(transformers.TrainingArguments) if field.init], "hf"),
    "callbacks": (surface.HF_HOOKS, [name for name in vars(transformers.TrainerCallback) if not name.startswith("_")], "hf"),
    "lightning": (surface.LIGHTNING_ARGUMENTS, inspect.signature(lightning.Trainer).parameters, "lightning"),
    "hooks": (surface.LIGHTNING_HOOKS, hook_names(), "lightning"),
    "accelerator": (surface.ACCELERATOR_ARGUMENTS, inspect.signature(accelerate.Accelerator).parameters, None),
}


@pytest.mark.parametrize(("table", "installed", "program"), TABLES.values(), ids=TABLES)
def test_the_table_has_each_installed_name_once_and_a_script_for_those_that_it_calls_compared(table, installed, program):
    assert set(installed) - set(table.names) == set()
    assert len(table.names) == len(set(table.names))
    scripts = [case.script() for case in CASES.values() if case.program == program and case.outcome == "right"] or ACCELERATOR_CASES
    assert set(table.compared.split()) - set(re.findall(r"\w+", " ".join(scripts))) == set()


def has_its_arguments(name):
    """Some arguments exist only in older or in newer versions."""
    case = CASES[name]
    table, installed, _ = TABLES["fields" if case.program == "hf" else "lightning"]
    absent = set(table.names) - set(installed)
    return "__dataclass_fields__" in case.lines or absent.isdisjoint(re.findall(r"(\w+)=", case.lines))


def selected_cases():
    """With GRADMESH_TEST_TURN, the usual cases are followed by the share of the others that this number selects."""
    available = list(filter(has_its_arguments, CASES))
    if HAS_ALL:
        return available
    turn = os.environ.get("GRADMESH_TEST_TURN")
    others = [name for name in available if name not in USUAL]
    return USUAL if turn is None else USUAL + others[int(turn) % TURNS :: TURNS]


@pytest.mark.parametrize("name", selected_cases())
def test_an_unchanged_script_ends_as_in_stock_or_names_the_cause(name):
    CASES[name].check()


@pytest.mark.parametrize("arguments", ACCELERATOR_CASES if HAS_ALL else ACCELERATOR_CASES[:1], ids=lambda text: text.partition("=")[0])
def test_the_arguments_of_the_accelerator_work_as_in_stock(arguments):
    stock = ACCELERATE.format(package="accelerate", arguments=arguments, loops=STOCK_LOOPS)
    port = ACCELERATE.format(package="gradmesh.accelerate", arguments=arguments, loops=PORTED_LOOPS)
    outcome = compare(stock, port, CHURN, ignored=rf"{IGNORED}|\.bin$")
    assert outcome.kind == "right", outcome.detail


def test_a_subclass_of_the_adapter_trains_with_its_own_training_step():
    case = hf_cases.case(hf_cases.OWN_STEP)
    outcome = compare(case.script(), case.script("from gradmesh.hf import Trainer" + case.lines), CHURN, ignored=IGNORED)
    assert outcome.kind == "right", outcome.detail


@pytest.mark.parametrize(("cases", "table"), [(hf_cases, surface.HF_ARGUMENTS), (lightning_cases, surface.LIGHTNING_ARGUMENTS)])
def test_a_run_warns_only_of_those_unknown_arguments_that_its_script_sets(cases, table, monkeypatch):
    monkeypatch.setitem(vars(table), "compared", re.sub(r"\b(max_steps|min_steps|data_seed)\b", "", table.compared))
    _, warnings = train(cases.case("train(max_steps=1)").script(), adapts=True)
    assert len(warnings) == 1 and "does not know 'max_steps' of" in warnings[0]
