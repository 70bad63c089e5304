"""The private names of Lightning that its adapter uses, and the adapter's patches."""

import functools
import importlib
import importlib.util
import inspect
import math
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from types import FrameType
from typing import Any

from .adapting import LIGHTNING_NAMES
from .patching import replaced, replaced_method

# The name that the script has imported takes precedence.
_INSTALLED = "lightning.pytorch" if importlib.util.find_spec("lightning") else "pytorch_lightning"
lightning: Any = importlib.import_module(next((name for name in LIGHTNING_NAMES if name in sys.modules), _INSTALLED))
callbacks: Any = lightning.callbacks
# Version 2.6 has added this callback. No object is an instance of the empty tuple.
WeightAveraging: Any = getattr(callbacks, "WeightAveraging", ())


def imported(name: str) -> Any:
    """Returns one of Lightning's modules."""
    return importlib.import_module(f"{lightning.__name__}.{name}")


def has_own_hook(value: Any, is_hook: Callable[[str], bool]) -> bool:
    """Whether a module, a data module or a callback has a hook that is not Lightning's own."""
    classes = [kind for kind in type(value).__mro__ if not kind.__module__.startswith((*LIGHTNING_NAMES, "lightning", "torch."))]
    return any(is_hook(name) and callable(item) for owner in (value, *classes) for name, item in vars(owner).items())


def is_the_caller() -> bool:
    """Whether Lightning itself has called the function that asks."""
    return str(sys._getframe(2).f_globals.get("__name__")).partition(".")[0] in ("lightning", "lightning_fabric", "pytorch_lightning")


def hook_names() -> set[str]:
    """Returns the methods that Lightning calls on a module, a data module or a callback."""
    hooks = imported("core.hooks")

    def methods_of(kind: type) -> set[str]:
        return {name for name, item in vars(kind).items() if inspect.isfunction(item) and not name.startswith("_")}

    of_module = methods_of(lightning.LightningModule)
    names = {name for name in of_module if name.startswith(("on_", "configure_", "optimizer_", "backward")) or name.endswith("_step")}
    return names.union(*map(methods_of, (hooks.ModelHooks, hooks.DataHooks, hooks.CheckpointHooks, callbacks.Callback)))


# The start


def ignoring_signals(trainer: Any) -> AbstractContextManager[None]:
    """Lightning would answer SIGTERM with an exit that looks like a success. The node saves the job instead."""
    return replaced(trainer._signal_connector, register_signal_handlers=lambda: None)


def preparing_data_with(trainer: Any, prepare: Callable[[Callable[[], None]], None]) -> AbstractContextManager[None]:
    """`prepare` gets the function that calls the hooks `prepare_data`."""
    connector = trainer._data_connector
    return replaced(connector, prepare_data=functools.partial(prepare, connector.prepare_data))


def resuming_with(trainer: Any, resume: Callable[..., None]) -> AbstractContextManager[None]:
    """`resume` gets the function that reads a checkpoint, and its arguments. Lightning calls it also without a checkpoint."""
    connector = trainer._checkpoint_connector
    return replaced(connector, resume_start=functools.partial(resume, connector.resume_start))


def take_loaded_counters(trainer: Any) -> tuple[int, int, int] | None:
    """Returns a checkpoint's step, its epoch and the batches that are complete in that. Lightning then does not restore its loops."""
    checkpoint = trainer._checkpoint_connector._loaded_checkpoint
    if "loops" not in checkpoint:
        return None
    loop = checkpoint.pop("loops")["fit_loop"]
    epoch = max(0, loop["epoch_progress"]["current"]["started"] - 1)
    return checkpoint["global_step"], epoch, loop["epoch_loop.batch_progress"]["current"]["processed"]


def changing_training_loaders(trainer: Any, change: Callable[[Any], Any]) -> AbstractContextManager[None]:
    """Passes what `train_dataloader` returns through `change`, before Lightning takes it apart."""
    source = trainer.fit_loop._data_source
    request = source.dataloader
    return replaced(source, dataloader=lambda: change(request()))


def combination_mode(combined: Any) -> str:
    return str(combined._mode)


def take_loaders_from(source: Any, combined: Any) -> None:
    """The `CombinedLoader` keeps its iterator, which Lightning needs to close it."""
    vars(combined).update(vars(source), _iterator=combined._iterator)


def answer_sizes_with(strategy_class: type, answer: Callable[[str, Any, FrameType], int]) -> None:
    """Lets `answer` tell a script the size of the world under such a strategy. Lightning itself goes on seeing one process."""

    def size(name: str) -> Callable[[Any], Any]:
        stock = getattr(lightning.Trainer, name).fget

        def read(owner: Any) -> Any:
            strategy = owner if isinstance(owner, strategy_class) else owner.strategy
            if not isinstance(strategy, strategy_class):
                return stock(owner)
            return 1 if is_the_caller() else answer(name, strategy, sys._getframe(1))

        return read

    for name in ("world_size", "num_devices", "num_nodes"):
        setattr(lightning.Trainer, name, property(size(name)))
    strategy_class.world_size = property(size("world_size"), lambda own, value: vars(own).update(world_size=value))  # type: ignore[attr-defined]


def syncs_batch_norm(trainer: Any) -> bool:
    return trainer._accelerator_connector._layer_sync is not None


# The loops


def timing_validation_with(trainer: Any, decide: Callable[[bool], bool]) -> AbstractContextManager[None]:
    """Passes the decision to validate through `decide`, if it depends on the clock."""
    loop = trainer.fit_loop.epoch_loop
    is_due = loop._should_check_val_fx
    is_timed = getattr(trainer, "_val_check_time_interval", None) is not None
    return replaced(loop, _should_check_val_fx=(lambda fetcher: decide(is_due(fetcher))) if is_timed else is_due)


def around_validation(trainer: Any, action: Callable[[], None]) -> AbstractContextManager[None]:
    """Calls `action` after each training batch, before and after any validation that follows it."""
    loop = trainer.fit_loop.epoch_loop
    end_batch = loop.on_advance_end

    def end_with_action(*args: Any) -> None:
        action()
        end_batch(*args)
        action()

    return replaced(loop, on_advance_end=end_with_action)


def transferring_all_but(module: Any, placeholder: Any) -> AbstractContextManager[None]:
    """Keeps a placeholder from the hooks that move a batch. The class is patched, because a script may copy or pickle its module."""
    call = module._call_batch_hook.__func__

    def call_hook(owner: Any, name: str, batch: Any, *args: Any) -> Any:
        return batch if batch is placeholder else call(owner, name, batch, *args)

    return replaced(type(module), _call_batch_hook=call_hook)


def ending_epochs_with(trainer: Any, end_epoch: Callable[[Callable[[], None]], None]) -> AbstractContextManager[None]:
    """Replaces the end of each epoch. `end_epoch` gets the function that runs Lightning's own hooks there."""
    loop = trainer.fit_loop
    return replaced(loop, on_advance_end=functools.partial(end_epoch, loop.on_advance_end))


def continue_in_epoch(trainer: Any, epoch: int) -> None:
    """Sets the counters of epochs."""
    loop = trainer.fit_loop
    _advance(loop.epoch_progress.current, epoch)
    _advance(loop.epoch_progress.total, epoch)


def continue_at_step(trainer: Any, step: int) -> None:
    """Sets the counters of optimizer steps."""
    loop = trainer.fit_loop
    _advance(loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total, step)
    loop.epoch_loop._batches_that_stepped = step


def skip_first_batches(trainer: Any, count: int) -> None:
    """Sets the counters of batches if this process has had none yet, as it may start in the middle of an epoch."""
    progress = trainer.fit_loop.epoch_loop.batch_progress
    if progress.total.ready == 0:
        _advance(progress.current, count)
        _advance(progress.total, trainer.current_epoch * trainer.num_training_batches + count)
        trainer.fit_loop._data_fetcher.fetched += count


def _advance(tracker: Any, count: int) -> None:
    """Sets all counters of one of Lightning's progress trackers."""
    for name in vars(tracker):
        setattr(tracker, name, count)


def stops_early(trainer: Any) -> bool:
    return bool(trainer.should_stop and trainer.fit_loop._can_stop_early)


def is_accumulating(trainer: Any) -> bool:
    return bool(trainer.fit_loop._should_accumulate())


def validation_loaders(trainer: Any) -> list[Any]:
    return list(trainer.fit_loop.epoch_loop.val_loop._combined_loader.flattened)


def combined_loaders(trainer: Any) -> list[Any]:
    """Returns the objects in which `fit` holds the loaders that it has set up."""
    loops = (trainer.fit_loop, trainer.fit_loop.epoch_loop.val_loop)
    return [loop._combined_loader for loop in loops if loop._combined_loader is not None]


def validates_in_sequence(trainer: Any) -> bool:
    return bool(trainer.fit_loop.epoch_loop.val_loop._is_sequential)


def validation_arguments(trainer: Any, batch: Any, number: int, loader_index: int) -> tuple[Any, ...]:
    """Returns what Lightning's loop would pass to `validation_step`."""
    loop = trainer.fit_loop.epoch_loop.val_loop
    named = loop._build_kwargs(batch, number, loader_index if loop.num_dataloaders > 1 else None)
    return tuple(loop._build_step_args_from_hook_kwargs(named, "validation_step"))


def reloads_training_loader(trainer: Any) -> bool:
    return bool(trainer.fit_loop._should_reload_train_dl)


def to_device(strategy: Any, batch: Any, loader_index: int = 0) -> Any:
    """Converts and moves a batch with the hooks that Lightning's loops would call."""
    module = strategy.lightning_module
    converted = strategy.precision_plugin.convert_input(batch)
    return module._apply_batch_transfer_handler(module._on_before_batch_transfer(converted, loader_index), dataloader_idx=loader_index)


def redirecting_hook(owner: Any, name: str, hook: Callable[..., Any]) -> AbstractContextManager[None]:
    """Replaces a hook of a module or a callback. Those of a `LambdaCallback` are attributes of the object."""
    return replaced(owner, **{name: hook}) if name in vars(owner) else replaced_method(type(owner), name, owner, hook)


def staying_in_hook(module: Any) -> AbstractContextManager[None]:
    """Encloses calls of other hooks, after which `self.log` would no longer know the one that is running."""
    return replaced(module, _current_fx_name=module._current_fx_name)


# The callbacks


def epochs_with_steps(trainer: Any, averagers: list[Any]) -> Any:
    """Returns `max_epochs` without the epoch that StochasticWeightAveraging may add for the batch normalization."""
    return min([trainer.max_epochs, *(getattr(callback, "_max_epochs", math.inf) for callback in averagers)])


def averaging_schedulers(trainer: Any) -> list[Any]:
    return [callback._swa_scheduler for callback in trainer.callbacks if isinstance(callback, callbacks.StochasticWeightAveraging)]


def forget_saved_step(checkpoint_callback: Any) -> None:
    """The callback would save nothing for a step that has a checkpoint already."""
    checkpoint_callback._last_global_step_saved = -1


def monitoring_callbacks(trainer: Any) -> list[Any]:
    """Returns the callbacks that save checkpoints or stop by a metric."""
    kinds = (callbacks.ModelCheckpoint, callbacks.EarlyStopping)
    return [callback for callback in trainer.callbacks if isinstance(callback, kinds) and callback.monitor is not None]


def monitored_attributes(callback: Any) -> dict[str, Any]:
    """Returns the attributes in which such a callback keeps what it has concluded from the metric."""
    of_checkpoints = ("best_k_models", "kth_best_model_path", "kth_value", "best_model_path", "best_model_score", "last_model_path")
    names = ("best_score", "wait_count", "stopped_epoch") if isinstance(callback, callbacks.EarlyStopping) else of_checkpoints
    return {name: getattr(callback, name) for name in names}


def forget_best(checkpoint_callback: Any) -> None:
    vars(checkpoint_callback).update(best_k_models={}, kth_best_model_path="", best_model_path="", best_model_score=None)


def callback_state(callback: Any) -> dict[str, Any]:
    """Returns a callback's `state_dict`, and what that lacks to continue in the middle of a run."""
    state = dict(callback.state_dict())
    if isinstance(callback, callbacks.ModelCheckpoint):
        is_deferred = getattr(callback, "_defer_save_until_validation", False)
        state["_saved"] = (callback._last_global_step_saved, callback._last_checkpoint_saved, is_deferred)
    if isinstance(callback, WeightAveraging):
        state["_average"] = (callback._average_model.state_dict(), callback._latest_update_epoch)
    return state


def load_callback_state(callback: Any, state: dict[str, Any]) -> None:
    if isinstance(callback, callbacks.ModelCheckpoint):
        # This trainer has chosen a new folder, since that of the job exists already.
        callback.dirpath, callback.current_score = state["dirpath"], state["current_score"]
        callback._last_global_step_saved, callback._last_checkpoint_saved, callback._defer_save_until_validation = state.pop("_saved")
    if isinstance(callback, WeightAveraging):
        average, callback._latest_update_epoch = state.pop("_average")
        callback._average_model.load_state_dict(average)
    callback.load_state_dict(state)


# The loggers


def set_rank(is_main: bool) -> None:
    """Loggers, and whatever else has `rank_zero_only`, work only in a process whose rank is 0."""
    imported("utilities.rank_zero").rank_zero_only.rank = int(not is_main)


def redirecting_log(module: Any, log: Callable[..., None]) -> AbstractContextManager[None]:
    """Replaces Lightning's own `log` for a module, below any override."""
    return replaced_method(lightning.LightningModule, "log", module, log)


def redirecting_metrics(logger: Any, log_metrics: Callable[..., None]) -> AbstractContextManager[None]:
    """Replaces a logger's method with a function that also gets the logger."""
    return replaced_method(type(logger), "log_metrics", logger, functools.partial(log_metrics, logger))


def postponing_hyperparameters(trainer: Any) -> AbstractContextManager[None]:
    """Keeps `fit` from logging them. Before version 2.6, the Trainer has no argument for that."""
    module = imported("trainer.trainer")
    log = module._log_hyperparams
    return replaced(module, _log_hyperparams=lambda other: None if other is trainer else log(other))


def log_hyperparameters(trainer: Any) -> None:
    imported("loggers.utilities")._log_hyperparams(trainer)


def logger_location(logger: Any) -> dict[str, Any]:
    """Returns the attributes that say where a logger writes its files."""
    folders = {name: vars(logger)[name] for name in ("_root_dir", "_save_dir") if name in vars(logger)}
    return folders | {"_version": logger.version}


def move_logger(logger: Any, location: dict[str, Any]) -> None:
    vars(logger).update(location, _experiment=None)


def append_to_csv(logger: Any, columns: list[str]) -> None:
    """Opens a CSVLogger's writer, which would otherwise delete the existing file."""
    with replaced(imported("loggers.csv_logs").ExperimentWriter, _check_log_dir_exists=lambda _writer: None):
        logger.experiment.metrics_keys = columns


def metric_prefix(logger: Any) -> str:
    return f"{logger._prefix}{logger.LOGGER_JOIN_CHAR}" if logger._prefix else ""
