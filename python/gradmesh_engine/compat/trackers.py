"""Patches W&B, MLflow and TensorBoard on a trainer, so that a job is one run in each. It imports none of them."""

import contextlib
import functools
import os
import socket
import sys
import threading
import time
import uuid
from collections.abc import Callable
from typing import Any, Protocol

from ..user_functions import signature_of
from .patching import replaced
from .writers import after_import

# A W&B run keeps the first two for its whole life, adds data with the next ones, and needs its server for the last ones.
_WANDB_SETTINGS = ("define_metric", "watch")
_WANDB_WRITES = ("log", "save", "alert", "log_artifact", "log_model", "log_code", "link_artifact", "link_model", "finish")
_WANDB_READS = ("use_artifact", "use_model", "restore")
_MLFLOW_WRITES = ("log_batch", "log_metric", "log_param", "set_tag", "log_artifact", "log_artifacts", "set_terminated")


class Runs(Protocol):
    """See script/process/tracked_runs.py."""

    @property
    def is_main(self) -> bool: ...

    @property
    def has_trained(self) -> bool: ...

    def next_run(self, tracker: str, create: Callable[[], str]) -> tuple[str, bool]: ...

    def is_first_writer(self, run_id: str) -> bool: ...


def share_runs(runs: Runs) -> None:
    pid = os.getpid()

    def can_ask() -> bool:
        """Only the script's own thread may use the connection to its node."""
        return os.getpid() == pid and threading.current_thread() is threading.main_thread()

    after_import("wandb", functools.partial(_patch_wandb, runs, can_ask))
    after_import("mlflow.tracking.client", functools.partial(_patch_mlflow, runs, can_ask))
    after_import("torch.utils.tensorboard.writer", functools.partial(_patch_tensorboard, runs, can_ask))


def _patch_wandb(runs: Runs, can_ask: Callable[[], bool], wandb: Any) -> None:
    # Without the package, a project's folder of runs is imported under this name.
    if not hasattr(wandb, "init"):
        return
    original = wandb.init

    @functools.wraps(original)
    def init(*args: Any, **kwargs: Any) -> Any:
        given = dict(signature_of(original).bind(*args, **kwargs).arguments)
        if not can_ask() or (given.get("mode") or os.environ.get("WANDB_MODE")) == "disabled":
            return original(**given)
        if wandb.run is not None and given.get("reinit") in (None, False, "default", "return_previous"):
            return wandb.run
        if wandb.run is not None and given["reinit"] != "create_new":
            wandb.run.finish()
        given["id"], _ = runs.next_run("wandb", lambda: given.get("id") or os.environ.get("WANDB_RUN_ID") or uuid.uuid4().hex[:8])
        return _WandbRun(wandb, original, given, runs, can_ask).run

    wandb.init = init


class _WandbRun:
    """W&B allows one writer for a run. The script gets a disabled run, which becomes the real one when the main trainer writes to it."""

    def __init__(self, wandb: Any, init: Callable[..., Any], arguments: dict[str, Any], runs: Runs, can_ask: Callable[[], bool]) -> None:
        self._can_ask = can_ask
        self._wandb, self._init, self._arguments, self._runs = wandb, init, arguments, runs
        self._real: Any = None
        # The settings, and what the script has written before the first step.
        self._early_calls: list[tuple[str, Any, Any]] = []
        self.run = init(**arguments | {"mode": "disabled"})
        self._intercept()
        if runs.is_main:
            self._open()

    def _intercept(self) -> None:
        run = self._real or self.run
        self._methods = {name: getattr(run, name) for name in (*_WANDB_SETTINGS, *_WANDB_WRITES, *_WANDB_READS)}
        for name in self._methods:
            vars(run)[name] = functools.partial(self._call, name)
            # The module's own `finish` and `restore` look for the current run.
            if self._wandb.run is run and name in vars(self._wandb) and name not in ("finish", "restore"):
                setattr(self._wandb, name, vars(run)[name])

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        runs = self._runs
        if self._real is None and (name in _WANDB_READS or (name in _WANDB_WRITES and runs.is_main)):
            self._open()
        if self._real is None and (name in _WANDB_SETTINGS or not runs.has_trained):
            self._early_calls.append((name, args, kwargs))
        if self._real is not None and name == "log" and runs.has_trained and not runs.is_main:
            return None
        return self._methods[name](*args, **kwargs)

    def _open(self) -> None:
        disabled = self.run
        config, summary = dict(disabled.config), dict(disabled.summary)
        self._methods["finish"]()
        arguments: dict[str, Any] = self._arguments | {"config": config, "allow_val_change": True}
        is_first = self._can_ask() and self._runs.is_first_writer(arguments["id"])
        if not is_first:
            arguments |= {"resume": "allow", "resume_from": None, "fork_from": None}
        self._real = self._init(**arguments)
        # The script may hold the disabled run.
        disabled.__class__, disabled.__dict__ = type(self._real), vars(self._real)
        self._intercept()
        self._real.summary.update({name: value for name, value in summary.items() if isinstance(value, int | float | str)})
        for name, args, kwargs in self._early_calls:
            if is_first or name in _WANDB_SETTINGS:
                self._methods[name](*args, **kwargs)
        self._early_calls = []


def _patch_mlflow(runs: Runs, can_ask: Callable[[], bool], module: Any) -> None:
    client_class = module.MlflowClient
    create_run, create_experiment = client_class.create_run, client_class.create_experiment
    # For each of the job's runs, whether this process has created it.
    is_creator: dict[str, bool] = {}

    def create_shared_run(client: Any, *args: Any, **kwargs: Any) -> Any:
        if not can_ask():
            return create_run(client, *args, **kwargs)
        if _is_local(client):
            return create_local_run(client, *args, **kwargs)
        run_id, is_new = runs.next_run("mlflow", lambda: create_run(client, *args, **kwargs).info.run_id)
        is_creator[run_id] = is_new
        return client.get_run(run_id)

    def create_local_run(client: Any, *args: Any, **kwargs: Any) -> Any:
        """Each trainer has a store of its own, which the main trainer's replaces. All of them must know the run by the same id."""
        run_id = runs.next_run("mlflow", lambda: uuid.uuid4().hex)[0]
        is_creator[run_id] = True
        with contextlib.suppress(module.MlflowException):
            return client.get_run(run_id)
        try:
            with _next_uuid(uuid.UUID(run_id)):
                return create_run(client, *args, **kwargs)
        except (module.MlflowException, FileExistsError) as error:
            # Another trainer may have been faster in a store outside the project.
            with contextlib.suppress(module.MlflowException):
                return client.get_run(run_id)
            raise error

    def create_shared_experiment(client: Any, name: str, *args: Any, **kwargs: Any) -> Any:
        try:
            if _is_local(client) and can_ask():
                # A store of files draws the experiment's id.
                with _next_uuid(uuid.UUID(runs.next_run(f"mlflow experiment {name}", lambda: uuid.uuid4().hex)[0])):
                    return create_experiment(client, name, *args, **kwargs)
            return create_experiment(client, name, *args, **kwargs)
        except module.MlflowException:
            # Another trainer may have been faster.
            existing = client.get_experiment_by_name(name)
            if existing is None or existing.lifecycle_stage != "active":
                raise
            return existing.experiment_id

    def on_one_trainer(write: Callable[..., Any]) -> Callable[..., Any]:
        signature = signature_of(write)

        @functools.wraps(write)
        def guarded(client: Any, run_id: str, *args: Any, **kwargs: Any) -> Any:
            if run_id not in is_creator:
                return write(client, run_id, *args, **kwargs)
            if not (runs.is_main or (is_creator[run_id] and not runs.has_trained)):
                return None
            call = signature.bind(client, run_id, *args, **kwargs)
            # MLflow refuses another value for a parameter, which a resumed run or a path on another node may have.
            if call.arguments.get("params"):
                known = client.get_run(run_id).data.params
                call.arguments["params"] = [parameter for parameter in call.arguments["params"] if parameter.key not in known]
            if write.__name__ == "log_param" and call.arguments["key"] in client.get_run(run_id).data.params:
                return call.arguments["value"]
            return write(*call.args, **call.kwargs)

        return guarded

    client_class.create_run, client_class.create_experiment = create_shared_run, create_shared_experiment
    for name in _MLFLOW_WRITES:
        setattr(client_class, name, on_one_trainer(getattr(client_class, name)))


def _is_local(client: Any) -> bool:
    uri = str(client.tracking_uri)
    return uri.startswith(("file:", "sqlite:")) or not ("://" in uri or uri.startswith("databricks"))


def _next_uuid(value: uuid.UUID) -> contextlib.AbstractContextManager[None]:
    """MLflow's stores take no id, so this gives them one as the first that they draw. A run needs the same id on all trainers."""
    draw, values = uuid.uuid4, [value]

    def uuid4() -> uuid.UUID:
        is_store = sys._getframe(1).f_globals.get("__name__", "").startswith(("mlflow.store", "mlflow.utils.name_utils"))
        return values.pop() if values and is_store else draw()

    return replaced(uuid, uuid4=uuid4)


def tensorboard_folder(runs: Runs) -> str:
    """Returns the job's folder, named after the time and the host as PyTorch and transformers do by default."""
    return runs.next_run("tensorboard", lambda: f"runs/{time.strftime('%b%d_%H-%M-%S')}_{socket.gethostname()}")[0]


def _patch_tensorboard(runs: Runs, can_ask: Callable[[], bool], module: Any) -> None:
    original = module.SummaryWriter.__init__

    @functools.wraps(original)
    def initialize(writer: Any, log_dir: Any = None, comment: str = "", *args: Any, **kwargs: Any) -> None:
        if not log_dir and can_ask():
            log_dir = tensorboard_folder(runs) + comment
        original(writer, log_dir, comment, *args, **kwargs)

    module.SummaryWriter.__init__ = initialize
