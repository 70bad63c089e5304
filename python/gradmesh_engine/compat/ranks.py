"""Under `mesh run`, gives Lightning the job's world, and ends a rank that would train outside that. It imports none of those libraries."""

from __future__ import annotations

import contextlib
import functools
import linecache
import os
import re
import sys
import time
import traceback
from collections.abc import Callable
from types import ModuleType
from typing import Any

from ..user_code import user_source_lines
from .patching import replaced
from .writers import after_import

_CONNECTORS = {
    "lightning.pytorch.trainer.connectors.accelerator_connector": "_AcceleratorConnector",
    "pytorch_lightning.trainer.connectors.accelerator_connector": "_AcceleratorConnector",
    "lightning.fabric.connector": "_Connector",
    "lightning_fabric.connector": "_Connector",
}
_TRAINERS = ("lightning.pytorch.trainer.trainer", "pytorch_lightning.trainer.trainer")
# A connector has this attribute if its script has asked for neither devices nor a strategy.
_IS_IMPOSED = "_gradmesh_imposes_ddp"
# With these, a script takes whatever its machine has, which may be one device.
_ANY_DEVICES = ("auto", -1, "-1")
# A script that has not asked for DDP may leave parameters unused, as a GAN does.
_TOLERANT_DDP = "ddp_find_unused_parameters_true"
_POLL_SECONDS = 0.01
# A script learns its rank from torchrun's variables or from its process group.
_READ_OF_RANK = re.compile(r"""["'](LOCAL_|GROUP_|NODE_|ROLE_)?RANK["']|\bget_rank\(""")
# A script that forms a group may compute a gradient before that, for example to find its batch size.
_USE_OF_GROUP = re.compile(r"\b(init_process_group|init_device_mesh|Accelerator|PartialState)\(")


def install(size: int, per_node: bool, report: str, is_told_rank: bool = False) -> None:
    """Patches the libraries once the script imports them.

    Args:
        size: The number of the job's ranks.
        per_node: Whether the program starts the ranks of its node itself.
        report: The file to create if this process would train alone.
        is_told_rank: Whether the program gets its rank in an argument.
    """
    for module, name in _CONNECTORS.items():
        after_import(module, functools.partial(_give_world, name))
    if size > 1:
        for module in _TRAINERS:
            after_import(module, _keep_results_whole)
        before_first_backward(functools.partial(_check_group, size, per_node, report, is_told_rank))


def compare_files_at_start(folder: str, end_start: Callable[[], None]) -> None:
    """Lets the first backward pass wait until training/torchrun/worker/other-files.ts has deleted this process's file in a folder."""

    def wait() -> None:
        end_start()
        request = os.path.join(folder, str(os.getpid()))
        with contextlib.suppress(OSError):
            os.mknod(request)
        while os.path.exists(request):
            time.sleep(_POLL_SECONDS)

    before_first_backward(wait)


def before_first_backward(check: Callable[[], None]) -> None:
    after_import("torch.autograd", functools.partial(_wrap_backward, check))


def _wrap_backward(check: Callable[[], None], autograd: Any) -> None:
    original = autograd.backward

    @functools.wraps(original)
    def backward(*args: Any, **kwargs: Any) -> Any:
        if autograd.backward is backward:
            autograd.backward = original
            check()
        return original(*args, **kwargs)

    autograd.backward = backward


def _check_group(size: int, per_node: bool, report: str, is_told_rank: bool) -> None:
    distributed = sys.modules["torch"].distributed
    has_group = distributed.is_available() and distributed.is_initialized()
    members = distributed.get_world_size() if has_group else 1
    # A launcher may use fewer devices than the job has, so it is enough that its group reaches beyond this node.
    local = int(os.environ.get("LOCAL_WORLD_SIZE") or os.environ.get("NPROC_PER_NODE") or 1)
    if per_node:
        is_common = members > local or local >= size
    else:
        is_common = members == size and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
    # A script that knows its rank may be meant to train a model on each, unless a launcher of its own has given it that rank.
    if is_common or is_told_rank or (not has_group and _knows_of_ranks()):
        return
    with contextlib.suppress(OSError):
        # Unlike `open`, this does not count as one of the script's writes.
        os.mknod(report)
    # The script must not go on to save a model in a `finally` block.
    print("gradmesh: this rank has no process group with the others; run a script for one process with mesh python", file=sys.stderr)
    sys.stderr.flush()
    os._exit(2)


def _knows_of_ranks() -> bool:
    return any(_READ_OF_RANK.search(line) or _USE_OF_GROUP.search(line) for line in user_source_lines())


def _give_world(name: str, module: ModuleType) -> None:
    connector: Any = getattr(module, name, None)
    original = getattr(connector, "_check_device_config_and_set_final_flags", None)
    # Versions before 2.0 have other names. Their ranks are ended if they would train alone.
    if original is None:
        return

    @functools.wraps(original)
    def set_flags(self: Any, devices: Any, num_nodes: int) -> None:
        # As under torchrun, each rank may train a model of its own, or only one of them may test.
        may_be_alone = _is_one_device(devices) or (devices == "auto" and _script_reads_rank())
        if may_be_alone and num_nodes == 1 and self._strategy_flag == "auto":
            if os.environ.get("WORLD_SIZE", "1") != "1":
                print("gradmesh: Lightning keeps the script's devices; for one model on all ranks, give it strategy='ddp'", file=sys.stderr)
        elif "GROUP_WORLD_SIZE" in os.environ and _can_distribute(self._strategy_flag):
            setattr(self, _IS_IMPOSED, devices in _ANY_DEVICES and (num_nodes, self._strategy_flag) == (1, "auto"))
            devices, num_nodes = _fit_to_world(self, devices, num_nodes)
        original(self, devices, num_nodes)

    connector._check_device_config_and_set_final_flags = set_flags


def _keep_results_whole(module: Any) -> None:
    for name in ("validate", "test", "predict"):
        setattr(module.Trainer, name, _as_in_one_process(getattr(module.Trainer, name)))


def _as_in_one_process(method: Callable[..., Any]) -> Callable[..., Any]:
    """Each rank reads all samples and combines nothing with the others, because the script's code after the call runs on all of them."""

    @functools.wraps(method)
    def run(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        with contextlib.ExitStack() as changes:
            if getattr(trainer._accelerator_connector, _IS_IMPOSED, False):
                changes.enter_context(replaced(trainer._accelerator_connector, use_distributed_sampler=False))
                changes.enter_context(replaced(trainer.strategy, reduce=_own, all_gather=_own, reduce_boolean_decision=_own))
                if "torchmetrics" in sys.modules:
                    changes.enter_context(replaced(sys.modules["torchmetrics"].Metric, sync=_own))
            return method(trainer, *args, **kwargs)

    return run


def _own(value: Any, *_args: Any, **_kwargs: Any) -> Any:
    return value


def _script_reads_rank() -> bool:
    """Looks through the files whose calls have led to Lightning."""
    packages = {module.partition(".")[0] for module in _CONNECTORS}
    for frame, _ in traceback.walk_stack(sys._getframe()):
        is_lightning = str(frame.f_globals.get("__name__")).partition(".")[0] in packages
        if not is_lightning and any(map(_READ_OF_RANK.search, linecache.getlines(frame.f_code.co_filename))):
            return True
    return False


def _is_one_device(devices: Any) -> bool:
    if isinstance(devices, str) and "," in devices:
        return len(devices.replace(",", " ").split()) == 1
    if isinstance(devices, (int, str)):
        return str(devices) == "1"
    return devices is not None and len(devices) == 1


def _can_distribute(strategy: object) -> bool:
    if isinstance(strategy, str):
        return strategy not in ("single_device", "dp")
    return hasattr(strategy, "parallel_devices")


def _fit_to_world(connector: Any, devices: Any, num_nodes: int) -> tuple[Any, int]:
    size, nodes, local = (int(os.environ[name]) for name in ("WORLD_SIZE", "GROUP_WORLD_SIZE", "LOCAL_WORLD_SIZE"))
    if (devices, num_nodes) == (local, nodes) or (devices, num_nodes, size) == ("auto", 1, 1):
        return devices, num_nodes
    if nodes * local != size:
        raise ValueError("Lightning needs the same number of devices on each node; pass --nproc-per-node to mesh run")
    settings = f"devices={local}, num_nodes={nodes}"
    has_asked_for_ddp = connector._strategy_flag != "auto" or num_nodes > 1 or (devices != 1 and local > 1)
    if size > 1 and not has_asked_for_ddp and _TOLERANT_DDP in connector._registered_strategies:
        connector._strategy_flag = _TOLERANT_DDP
        settings += f", strategy={_TOLERANT_DDP!r}"
    print(f"gradmesh: Lightning gets {settings}", file=sys.stderr)
    return local, nodes
