"""What `mesh python` does when memory is short."""

import pytest
import torch
from divided.harness import compare, run
from divided.small_loop import loop

pytest.importorskip("cloudpickle")


def test_a_script_needs_no_room_for_a_second_copy_of_its_gradients(tmp_path):
    source = r"""
    import re, resource
    model = nn.Sequential(*(nn.Linear(724, 724) for _ in range(48)))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    used = 1024 * int(re.search(r"VmData:\s*(\d+)", open("/proc/self/status").read())[1])
    resource.setrlimit(resource.RLIMIT_DATA, (used + int(1.6 * sum(p.nbytes for p in model.parameters())), resource.RLIM_INFINITY))
    for step in range(3):
        optimizer.zero_grad()
        model(torch.randn(4, 724)).square().mean().backward()
        optimizer.step()
        print(model[-1].bias.norm().item())
    """
    result = compare(tmp_path, source)
    assert (result.lines, result.whole) == ([], {})


@pytest.mark.parametrize("is_tuned", [False, True])
def test_a_script_keeps_the_memory_of_its_activations_unless_its_user_has_chosen(tmp_path, monkeypatch, is_tuned):
    source = r"""
    import ctypes, resource
    # The default rises with what the test's process has freed.
    ctypes.CDLL(None).mallopt(-3, 2**17)
    model = nn.Sequential(nn.Linear(4, 1024), nn.Tanh(), nn.Linear(1024, 1))
    faults = []
    for step in range(16):
        model(torch.randn(1024, 4)).sum().backward()
        faults.append(resource.getrusage(resource.RUSAGE_SELF).ru_minflt)
    print(min(b - a for a, b in zip(faults, faults[1:])))
    """
    for name in ("MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_", "GLIBC_TUNABLES"):
        monkeypatch.delenv(name, raising=False)
    if is_tuned:
        monkeypatch.setenv("MALLOC_TRIM_THRESHOLD_", "131072")
    result = run(tmp_path / "run", source, 1)
    # One activation of the script's part has 1,024 pages.
    assert result.whole == {} and (int(result.printed) >= 1024) == is_tuned


def with_room_for(rows):
    """Returns what makes a trainer run out of memory with more rows."""

    def prepare():
        tanh = torch.Tensor.tanh

        def limited(tensor):
            if len(tensor) > rows:
                raise torch.OutOfMemoryError("CUDA out of memory")
            return tanh(tensor)

        torch.Tensor.tanh = limited

    return prepare


LARGE_BATCH = loop("pass", during="x, y = torch.randn(24, 5), torch.randint(3, (24,))")


def test_a_trial_that_runs_out_of_memory_takes_fewer_rows(tmp_path):
    result = compare(tmp_path, LARGE_BATCH, prepare_trainer=with_room_for(12))
    assert (result.lines, result.whole) == ([], {})


def test_a_trainer_without_room_for_a_trial_is_left_out(tmp_path):
    result = run(tmp_path / "run", LARGE_BATCH, 1, prepare_trainer=with_room_for(1))
    assert (result.error, result.lines, result.divided) == (None, ["trainer 0 has too little memory for Net"], {})
