import importlib.util
import multiprocessing
import os
import re

import pytest
import torch
import torch._dynamo  # Each forked trainer would otherwise import it for its optimizer.

pytest.register_assert_rewrite("divided.harness")
# The tests' scripts have no guard for `__main__`, which Python's default start method needs.
multiprocessing.set_start_method("fork", force=True)
# A forked process cannot use the threads of its parent.
torch.set_num_threads(1)
# Autograd counts the devices once. If fake tensors have added one by then, it starts a thread, and no fork can run a backward pass.
torch.zeros((), requires_grad=True).backward()
# A DataLoader would notice a dead worker only after five seconds.
torch.utils.data.dataloader._MultiProcessingDataLoaderIter._try_get_data.__defaults__ = (0.1,)

OPTIONAL_PACKAGES = ("accelerate", "pandas", "peft", "safetensors", "tokenizers", "torchvision", "transformers")
MISSING_PACKAGES = [name for name in OPTIONAL_PACKAGES if importlib.util.find_spec(name) is None]


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("filterwarnings", "ignore:.*use of fork.*:DeprecationWarning")
    config.addinivalue_line("markers", "cuda_build: the test applies only to a CUDA build of PyTorch")
    config.addinivalue_line("markers", "slow: the test runs only with GRADMESH_TEST_ALL_CASES")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Runs the tests that fork trainers first. The others leave threads and open files behind, as a trainer does until it exits."""
    last = ("test_compat_torch", "test_compat_keras", "test_compat_versions", "test_file_", "test_flex_", "test_split_streaming")
    items[:] = [item for item in items if torch.version.cuda or item.get_closest_marker("cuda_build") is None]
    if not os.environ.get("GRADMESH_TEST_ALL_CASES"):
        items[:] = [item for item in items if item.get_closest_marker("slow") is None]
    items.sort(key=lambda item: item.path.name.startswith(last))


@pytest.hookimpl(hookwrapper=True)
def pytest_make_collect_report():
    outcome = yield
    skip_for_missing_package(outcome.get_result())


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport():
    outcome = yield
    skip_for_missing_package(outcome.get_result())


def skip_for_missing_package(report: pytest.CollectReport | pytest.TestReport) -> None:
    """Skips a test that has failed because it, or a program that it runs, imports an optional package that is not installed."""
    for name in MISSING_PACKAGES:
        if report.failed and re.search(rf"(No module named '|needs the package ){name}\b", report.longreprtext + report.capstderr):
            report.outcome = "skipped"
            report.longrepr = (report.fspath, 0, f"Skipped: {name} is not installed")
