"""The loops that a script sees."""

import contextlib
import inspect
import math
import os
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch.utils.data import IterableDataset

from ..compat.interpreter import is_left_on_purpose
from ..data.iterated_loader import IteratedLoader
from ..data.reader import data_loader_in
from ..data.sampler_state import find_sampler_state
from ..errors import UsageError
from ..node.program import seed_generators
from ..user_code import user_frames
from ..waits import script_clock
from .checks.range_arguments import refusing_range
from .evaluation import Batches, Evaluators, evaluate, from_main, gather
from .gradients import collectives
from .loaders.indexed import IndexedSamples
from .loaders.iterated import IteratedSamples
from .loaders.randomness import samplers_of
from .loaders.samples import MicroBatch, Samples, StepLayout
from .loaders.stream import StreamSamples
from .loaders.whole_batches import needs_pairs, needs_whole_steps
from .scores import Scores
from .state.decisions import Score
from .step import Step, StepRunner
from .trainers.stages import Stage
from .trainers.trainer import Limits, LoneTrainer
from .variables.clocks import is_time_of_process

# A script with short epochs may accumulate its gradients over several of them.
_MAX_ACCUMULATED_STEPS = 8
_UNFINISHED_STEP = "a step ended before its last micro-batch; loop over each step with 'for batch in step', to the end"


@dataclass
class _StepLoop:
    """The script's loop over the steps of an epoch, until it has been ended properly."""

    epoch: int
    samples: Samples
    # The step that the script has been given last.
    step: Step | None = None


class Job:
    """What `gradmesh.attach` returns. Its loops train alone under plain Python, and as one of a job's trainers under `mesh train`.

    Attributes:
        is_split: Whether each trainer holds only a part of the model, as with `--shard`.
        is_asynchronous: Whether the job's strategy is asynchronous, so that its final model is not that of any trainer's last step.
        ranks: The number of ranks that `--ranks` or `attach` has asked for, or None if the trainers divide each batch.
    """

    def __init__(self, stage: Stage) -> None:
        # `attach` sets it. It is told whether this job has trained before, and returns a stage unless the present one is the right one.
        self.open_stage: Callable[[bool], Stage | None] = lambda _has_trained: None
        # For the adapters: it runs after the script's code between two steps, before the trainers can compare their states.
        self.settle_state: Callable[[Job], None] = lambda _job: None
        # The argument of `start_loader_early`, until the stage is known.
        self._early_start: list[torch.Tensor | None] = []
        self._enter(stage)

    def _enter(self, stage: Stage) -> None:
        state, split, trainer, settings = stage.state, stage.split, stage.trainer, stage.settings
        self.is_split = split.peers is not None
        self.is_asynchronous = settings.volatile
        self.ranks = settings.ranks
        self._state, self._split, self.trainer, self._settings = state, split, trainer, settings
        self.runner = StepRunner(stage)
        self.scores = Scores(state, trainer)
        self._limits: Limits | None = None
        self._samples: Samples | None = None
        self._step_loop: _StepLoop | None = None
        # Whether the script is in its loop over epochs, has asked for steps in this epoch, and has called `stop`.
        self._is_training = self._has_steps = self._wants_stop = False
        # The latest step after which a call of `stop` has had no effect.
        self._put_off_step: int | None = None

    @property
    def step(self) -> int:
        """The number of steps whose gradients are complete, over all epochs.

        Example::

            if job.step % 500 == 0:
                job.score(validate(model), "loss")
        """
        # The script may keep the number, which a skip would leave wrong.
        self._state.may_skip_steps = False
        return self._state.steps_taken

    @property
    def is_main(self) -> bool:
        """Whether this trainer is the one that should print and write files. That can change from one step to the next.

        Example::

            if job.is_main:
                torch.save(model.state_dict(), "latest.pt")
        """
        if self._limits is None and self.trainer.is_on_mesh:
            self._warn_of_early_main()
        self.trainer.was_asked_for_main = True
        step = None if self._step_loop is None else self._step_loop.step
        if step is not None and not step.has_begun and self._state.attached.framework is None:
            step.has_skipped_main_code = not self.trainer.is_main
        return self.trainer.is_main

    @property
    def output_dir(self) -> str:
        """A folder for results, which becomes `output` in the run's folder. Its path differs on each trainer.

        Example::

            if job.is_main:
                figure.savefig(os.path.join(job.output_dir, "samples.png"))
        """
        os.makedirs(self.trainer.output_dir, exist_ok=True)
        return self.trainer.output_dir

    @refusing_range
    def epochs(self, count: int, max_steps: int | None = None) -> Iterator[int]:
        """Yields the numbers of the epochs, from 0 or from the epoch in which this trainer joins. `break` ends the training.

        Unlike `range`, it takes no first number. For epochs from 1, add 1 to each number.

        A script may train several times, with this job or with new ones. Each such stage counts its epochs and steps from 0.

        Args:
            count: The number of epochs of the whole stage.
            max_steps: Ends the stage after this many steps, also within an epoch.

        Raises:
            UsageError: If an earlier loop over epochs has not ended, or an epoch does not call `steps`.

        Example::

            for epoch in job.epochs(10):
                train_one_epoch(job)
                scheduler.step()
        """
        self.check_not_training()
        stage = self.open_stage(self._limits is not None)
        if stage is not None:
            self._enter(stage)
        self._limits = Limits(positive("the number of epochs", count), _optional_positive("max_steps", max_steps))
        state = self._state
        if self._early_start:
            state.randomness.start_early(self._early_start.pop())
        state.begin(count, max_steps)
        if self.trainer.is_on_mesh:
            state.hyperparameters.begin(is_time_of_process)
            state.starting_values.begin(state.variables.begin(self.trainer.output_dir) if self._carries_variables else {})
        # The trainer may add hooks that read the state, in which the gradients must count as used.
        state.attached.watch.begin()
        with script_clock.counting(times=0):
            self.trainer.begin(self._limits)
        self._is_training = True
        while state.position.epoch < count and not self._is_over and self.trainer.wait_for_epoch():
            state.epoch = epoch = state.position.epoch
            state.randomness.begin_epoch(epoch)
            self._has_steps = False
            try:
                yield epoch
            except GeneratorExit:
                # The code after the loop must wait until the job has ended, and this is the only call before it.
                if is_left_on_purpose(inspect.currentframe()):
                    self._while_closing(self.end_loops)
                raise
            self.runner.own_draws.look()
            self._end_step_loop()
            if state.position.epoch == epoch and not self._is_over:
                if self._put_off_step == state.position.step:
                    # The script has also left its steps, and cannot go back into them.
                    break
                if not self._has_steps:
                    raise UsageError(f"epoch {epoch + 1} ended without a step; loop over job.steps(loader) in each epoch")
                state.skip_rest_of_epoch()
            state.epoch = None
            is_overdue = state.position.epoch == count or (state.position.epoch >= 2 and state.steps_taken > _MAX_ACCUMULATED_STEPS)
            if not state.attached.has_used_gradients() and is_overdue and self.runner.completed == self.step:
                raise UsageError("no optimizer used the gradients of any step; call optimizer.step() after the inner loop")
        self.end_loops()

    def check_not_training(self) -> None:
        if self._is_training:
            raise UsageError("a loop over job.epochs() begins before the previous one has ended; to end that one early, call job.stop()")

    def end_loops(self) -> None:
        """Ends the training where the script is, and returns when the code after the last epoch may run."""
        if not self._is_training:
            return
        self._end_step_loop()
        self._is_training = False
        assert self._limits is not None
        if self._state.position.epoch < self._limits.epochs and not self._is_at_limit:
            self._stop()
        self._state.epoch = None
        if self._samples is not None:
            self._samples.close()
            self._state.reading.end_stage(self._samples.data_loader)
        self._settle(is_new_epoch=True)
        with script_clock.counting(times=0):
            self.trainer.end()
        if self._settings.has_local_steps and not self.is_asynchronous and self._settings.keep_best is None:
            # A trainer that has stopped alone ends the job with its own replica.
            self.trainer.final_score = self.trainer.final_score or self.scores.own
        self._state.attached.retire()
        self._state.hyperparameters.end()
        self._state.randomness.leave()

    @property
    def _carries_variables(self) -> bool:
        """An adapter carries those of a framework's hooks."""
        return self.trainer.is_on_mesh and self._state.attached.framework is None and not (self.is_split or self.is_asynchronous)

    def _settle(self, is_new_epoch: bool) -> None:
        """Runs after the script's code between two steps, before the trainers can compare their states."""
        self.settle_state(self)
        if not self._carries_variables:
            return
        trainer, group = self.trainer, self.runner.group()
        is_alone = group is None or group[1] <= 1 or self._settings.has_local_steps

        def exchange(own: Any) -> Any:
            return own if is_alone or group is None else from_main(own, *group)

        self._state.variables.are_between_epochs = self._state.epoch is None and self._state.position.samples == 0
        self._state.variables.settle(
            None if trainer.replicas(is_computing=False) is None else exchange,
            self.runner.counters.temporary,
            is_main=trainer.is_main or is_alone,
            is_due=is_new_epoch or trainer.was_asked_for_main,
        )

    def _stop(self) -> None:
        state = self._state
        is_doubtful = self.scores.follows_outdated_miss or (not self._wants_stop and self._puts_off_stop())
        if is_doubtful and not self.trainer.validates_result:
            if state.epoch != state.position.epoch:
                state.epoch = None
            self.trainer.overrule_stop()
        state.stop()

    def _puts_off_stop(self) -> bool:
        """The adapters and `score` know when the script validates, and so can judge each validation instead."""
        return not (self.trainer.validates_result or self.scores.has_just_scored) and self.trainer.puts_off_stop()

    def steps(
        self, loader: Any, micro_batch_size: int | None = None, steps_per_epoch: int | None = None, phases: int = 1
    ) -> Iterator[Step]:
        """Yields the remaining steps of an epoch. Call it once in each epoch. `break` ends the epoch.

        A step is one batch of the loader, which the trainers divide. With `--ranks N`, it is N whole batches.

        Args:
            loader: A DataLoader, or an object that wraps one.
            micro_batch_size: The most samples that a trainer computes at once.
            steps_per_epoch: The length of an epoch. The sampler or the IterableDataset may be endless, and starts again if it ends.
            phases: Gives each batch to this many consecutive steps, with the same random numbers. `step.phase` counts them from 0.
                A GAN updates its discriminator in the first, and then its generator in the second.

        Raises:
            UsageError: If the trainers cannot share the loader, or the script leaves a step before its last micro-batch.

        Example::

            for step in job.steps(loader):
                for inputs, labels in step:
                    loss_fn(model(inputs), labels).backward()
                optimizer.step()
                optimizer.zero_grad()
        """
        if self.ranks is not None and micro_batch_size is not None:
            raise UsageError("with --ranks, a batch is never cut; omit micro_batch_size, lower the loader's batch size and raise --ranks")
        sizes = _optional_positive("micro_batch_size", micro_batch_size), _optional_positive("steps_per_epoch", steps_per_epoch)
        return self.steps_with(loader, StepLayout(*sizes, ranks=self.ranks, phases=positive("phases", phases), may_sort=True))

    def steps_with(self, loader: Any, layout: StepLayout) -> Iterator[Step]:
        """Like `steps`, for the adapters of frameworks."""
        state, trainer = self._state, self.trainer
        if state.epoch != state.position.epoch:
            raise UsageError("call job.steps(loader) once in each round of a loop over job.epochs(n)")
        self._end_step_loop()
        self.runner.own_draws.before_order()
        layout = replace(layout, pairs_samples=needs_pairs(layout, self._settings, state.attached.model))
        layout = replace(layout, keeps_steps_whole=needs_whole_steps(layout, self._settings, state.attached.model))
        loop = self._step_loop = _StepLoop(state.position.epoch, self._samples_of(loader, layout))
        self._has_steps = True
        trainer.report_logged()
        while state.epoch == state.position.epoch and not self._is_over:
            started = script_clock.now()
            self._settle(is_new_epoch=state.position.samples == 0)
            if not (loop.samples.seek(loop.epoch, state.position.samples) and self._wait_for_step()):
                break
            state.data_check.before_step()
            # The code around the inner loop must draw the same numbers on all trainers.
            seed_generators(state.randomness.seed, "step", self.step, cuda=state.attached.is_on_gpu)
            index = state.position.samples // loop.samples.size.batch_size
            loop.step = Step(self.step, index, lambda step: self.runner.run(step, loop.samples), index % layout.phases)
            state.variables.is_new = False
            state.attached.kept.before_step()
            state.step_start.before_step(index)
            self.runner.own_generators.before_step(index)
            script_clock.set(started)
            try:
                yield loop.step
            except GeneratorExit:
                if self._step_loop is loop and is_left_on_purpose(inspect.currentframe()):
                    self._while_closing(self._end_step_loop)
                raise
            if not loop.step.is_complete:
                raise UsageError(_UNFINISHED_STEP)
            self.runner.own_draws.look()
            self.runner.used_gradients.stop_watching()
            state.attached.after_step()
            loop.step = None
        self._end_step_loop()
        if not self._is_over:
            trainer.leave_steps()

    def whole_batch(self, step: Step, index: int) -> Any:
        """For the adapters: reads one of the loader's batches in the current step, whichever trainers compute it."""
        assert self._step_loop is not None
        epoch, samples = self._step_loop.epoch, self._step_loop.samples
        with self._state.randomness.set_aside(self.step, on_gpu=False):
            return samples.get(MicroBatch(epoch, samples.batches_at(epoch, step.index * samples.size.batch_size)[index]))

    def batch_sizes(self, step: Step) -> list[int]:
        """For the adapters: returns the number of samples in each of those batches."""
        assert self._step_loop is not None
        epoch, samples = self._step_loop.epoch, self._step_loop.samples
        return [len(batch) for batch in samples.batches_at(epoch, step.index * samples.size.batch_size)]

    def follow_step(self, continue_at: Callable[[int], None]) -> None:
        """For the adapters: calls a function with `step`, and again if this trainer skips steps because it has read its stream ahead."""
        self.trainer.on_skip = continue_at
        continue_at(self._state.steps_taken)

    def number_epochs_from(self, first: int) -> None:
        """For the adapters: gives the sampler's `set_epoch` the numbers of a training that the job continues."""
        if first > 0:
            self._state.reading.epoch_offset = first

    def follow_draws(self, draw: Callable[[], None]) -> None:
        """For the adapters: lets the order of the epoch that has just begun follow some draws from the global generator."""
        self._state.randomness.draw_before(self._state.position.epoch, draw)

    def start_loader_early(self, before_order: torch.Tensor | None) -> None:
        """For the adapters: see `Randomness.start_early`. Call it before `epochs`."""
        self._early_start = [before_order]

    def stop(self) -> None:
        """Ends the job after the current step. The loop over steps ends, the rest of the epoch's code runs, and the job gets its model.

        Under an asynchronous strategy, the job warns and goes on if this trainer's weights are outdated.

        Example::

            for epoch in job.epochs(100):
                train_one_epoch(job)
                if validate(model) < 0.01:
                    job.stop()
        """
        computing = self.runner.computing
        if computing is None and self._is_training and self._puts_off_stop():
            self._put_off_step = self._state.position.step
        elif computing is None or not computing.step.is_trial:
            self._wants_stop = True

    def score(self, value: Any, name: str = "score", higher_is_better: bool = False) -> bool:
        """Reports the result of a validation, for `--keep-best`, `--early-stop` and `--min-accuracy`. All trainers must call it.

        The main trainer's value counts, and is also logged. The job's score is the first name that is reported, or the one that
        `--keep-best` names. Other names are only logged. A value that is not finite is never the best.

        Args:
            value: A number, or a tensor with one element.
            name: The name in the charts and in the job's status.
            higher_is_better: True for an accuracy, and false for a loss.

        Returns:
            Whether this is the best value of the job's score so far. Under an asynchronous strategy, a trainer other than the main one
            gets an answer that follows the main one's earlier scores.

        Raises:
            UsageError: If the job keeps its best model, and this is called before the end of a step's inner loop.

        Example::

            if job.score(accuracy, "accuracy", higher_is_better=True) and job.is_main:
                torch.save(model.state_dict(), "best.pt")
        """
        state, settings = self._state, self._settings
        if self.runner.computing is not None or (settings.keep_best is not None and self._is_in_step):
            raise UsageError("call job.score() after a step's inner loop and its optimizer's step, and not before or inside that loop")
        self.log({name: value})
        if not state.decisions.follows(name, settings.keep_best) or state.is_ahead_of_script:
            return False
        number = self._mean(float(value), float(self.trainer.is_main or self.scores.replicas_differ), "job.score()")
        score = Score(name, number, bool(higher_is_better), state.position.step)
        if self.trainer.is_stopped or (self._limits is not None and not self._is_training):
            self.trainer.final_score = score
            return score.beats(state.decisions.best)
        is_best = self.scores.add(score)
        # With local steps, another trainer has had to count its own score if the group has changed meanwhile.
        decides = self.trainer.is_main or not settings.has_local_steps
        if decides and settings.early_stop is not None and state.decisions.scores_since_best >= settings.early_stop:
            self.stop()
        return is_best

    def evaluate(self, function: Callable[[Any], Any], loader: Iterable[Any]) -> list[Any]:
        """Calls a function on each batch of a loader, and divides those calls among the trainers. All trainers must call it.

        No batch is cut, repeated or left out, even if a trainer fails meanwhile.

        Args:
            function: Returns tensors, numbers or strings, or lists, tuples and dictionaries of them. It must have no other effect.
            loader: Any iterable that gives the same batches on all trainers. Of a DataLoader, each trainer reads only its own.

        Returns:
            The results of all batches in the loader's order, on every trainer.

        Example::

            model.eval()
            with torch.no_grad():
                counts = job.evaluate(lambda batch: (model(batch[0]).argmax(1) == batch[1]).sum().item(), test_loader)
            accuracy = sum(counts) / len(test_loader.dataset)
        """
        return self.evaluate_numbered(lambda _number, batch: function(batch), loader)

    def evaluate_numbered(self, function: Callable[[int, Any], Any], loader: Iterable[Any]) -> list[Any]:
        """Like `evaluate`, for the adapters of frameworks. The function also gets the batch's number."""
        with self.evaluating(loader) as (batches, evaluators):
            watch = contextlib.nullcontext() if evaluators is None else self._split.replica.side_effects.divided_evaluation()
            with watch:
                return evaluate(function, batches, evaluators)

    @contextlib.contextmanager
    def evaluating(
        self, loader: Iterable[Any], limit: int | None = None, is_indexed: bool = True
    ) -> Iterator[tuple[Batches, Evaluators | None]]:
        """For the adapters: encloses a validation, and yields its batches and the trainers that can divide them."""
        if self.runner.computing is not None:
            raise UsageError("call job.evaluate() between two steps, and not inside the loop over a step's micro-batches")
        randomness, on_gpu = self._state.randomness, self._state.attached.is_on_gpu
        with randomness.set_aside(self._state.steps_taken, on_gpu):
            batches = Batches(loader, randomness.seed, self.trainer.is_on_mesh, on_gpu, limit, is_indexed)
            yield batches, self.trainer.with_same_code(self._evaluators())
            self.runner.own_draws.look()

    def gather(self, value: Any, rows: torch.Tensor | None = None) -> list[Any]:
        """For the adapters: returns the values of those trainers that deliver one between two steps. After a failure, that is only this.

        A stage of a pipeline gets those of the same stage in the other replicas. `rows` are those of a `StepLogs` with this value.
        """
        group, peers = self.runner.group(), self._split.peers
        if group is None or group[1] <= 1:
            return [value]
        index = self.trainer.replica_index()
        if peers is not None and self._split.divides_batches:
            index = (index * peers.count + peers.index) % group[1]
        values = gather(value, Evaluators(group[0], index, group[1]), rows=rows)
        return [other for other in values if other is not None]

    def from_main(self, value: Any) -> Any:
        """For the adapters: returns the main trainer's value between two steps, or its own if it has no connection to that one."""
        return next((other for other in self.gather(value if self.trainer.is_main else None) if other is not None), value)

    def replace_result(self, score: tuple[float, int] | None = None) -> None:
        """For the adapters: makes the module's present weights the run's model, in the code after the last epoch.

        Args:
            score: The value of the job's score for these weights, and the script's step at which it was taken.
        """
        if self.is_split:
            return
        self.trainer.save_result()
        latest = self.trainer.final_score or self._state.decisions.latest
        if score is not None and latest is not None:
            self.trainer.final_score = replace(latest, value=score[0], step=score[1] + self._state.decisions.empty_steps)

    def mean(self, value: Any, weight: float | None = None) -> Any:
        """Returns the weighted mean of a value over the trainers, without a gradient. All of them must call it.

        Args:
            value: A number or a tensor. The result is of the same kind.
            weight: This trainer's weight. The default is its number of samples in the current micro-batch, or else in the latest step.

        Example::

            for inputs, labels in step:
                scores = model(inputs)
                accuracy = job.mean((scores.argmax(1) == labels).float().mean())
                loss_fn(scores, labels).backward()
        """
        computing = self.runner.computing
        if computing is not None and self.ranks is not None:
            raise UsageError("with --ranks, a trainer computes its batches one after another; call job.mean() after the inner loop")
        if weight is None:
            weight = self.runner.own_samples if computing is None else len(computing.micro_batch.positions)
        if not 0 <= weight < math.inf:
            raise UsageError(f"the weight in job.mean() is {weight}; it must be a finite number of at least 0")
        # An interrupted step is repeated anyway, and local steps never have the result of plain Python.
        group = self.runner.group()
        needs_all = group is not None and group[1] > 1 and not (self._settings.has_local_steps or self.is_asynchronous)
        return self._mean(value, float(weight), "job.mean()", needs_all)

    def all_gather(self, rows: torch.Tensor) -> torch.Tensor:
        """Returns the rows of all trainers in the order of the batch. It is differentiable.

        Args:
            rows: A tensor with one row for each sample of the micro-batch. `step.offset` is the index of its first row in the result.

        Raises:
            UsageError: Outside the inner loop, and if a trainer has several micro-batches.

        Example::

            for queries, passages in step:
                scores = model(queries) @ job.all_gather(model(passages)).T
                labels = step.offset + torch.arange(len(queries), device=scores.device)
                functional.cross_entropy(scores, labels).backward()
        """
        computing = self.runner.computing
        if computing is None:
            raise UsageError("job.all_gather() works only inside the loop over a step's micro-batches")
        count = len(computing.micro_batch.positions)
        if not isinstance(rows, torch.Tensor) or rows.shape[:1] != (count,):
            raise UsageError(f"job.all_gather() needs a tensor with one row for each of the micro-batch's {count} samples")
        if self.ranks is not None:
            raise UsageError("job.all_gather() puts a divided batch together, but with --ranks each batch is whole; use one of the two")
        if not computing.is_only:
            raise UsageError(
                "job.all_gather() needs each trainer's whole part of the batch at once; omit micro_batch_size and --accumulate, "
                "and use enough trainers for that part to fit in a GPU's memory"
            )
        computing.gathers = True
        group = self.runner.group()
        if group is None:
            return rows
        gathered: torch.Tensor = collectives.AllGather.apply(  # type: ignore[no-untyped-call]
            rows, group[0], computing.offset, computing.batch_size, computing.weight_for_gathering
        )
        return gathered

    def log(self, values: Mapping[str, Any]) -> None:
        """Adds the main trainer's numbers to the job's charts, at the current step.

        A name's values are averaged until the next report, which is every `--log-every` steps and at both ends of an epoch's steps.

        Args:
            values: Numbers or tensors with one element, by name.

        Example::

            norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            job.log({"gradient_norm": norm})
        """
        computing = self.runner.computing
        if not isinstance(values, Mapping):
            raise UsageError(f"job.log() takes a dictionary of names and numbers, not a {type(values).__name__}")
        if computing is not None and computing.step.is_trial:
            return
        values = self._split.values_to_log(values)
        if self.trainer.is_main:
            self.trainer.logged.add(self._state.steps_taken, values)

    def _warn_of_early_main(self) -> None:
        frame = next(iter(user_frames()), None)
        if frame is None:
            return
        place = f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
        if self.trainer.agree(f"main_{zlib.crc32(place.encode())}", True)[1]:
            self._state.attached.watch.warn(
                f"{place}: job.is_main is false on all trainers above the loop over epochs, so the code that depends on it never runs; "
                "remove the condition, or move that code into the loop, under 'if epoch == 0 and job.is_main'"
            )

    def _wait_for_step(self) -> bool:
        """Runs when the script's code between two steps has ended. `mesh verify` pauses here."""
        return self.trainer.wait_for_step()

    def _mean(self, value: Any, weight: float, name: str, needs_all: bool = False) -> Any:
        tensor = value.detach() if isinstance(value, torch.Tensor) else torch.tensor(value, dtype=torch.float64)
        tensor = tensor if tensor.is_floating_point() else tensor.double()
        group = self.runner.group()
        if group is not None:
            has_left_steps = self._step_loop is None and self._has_steps and self._state.epoch == self._state.position.epoch
            tensor = collectives.mean(group[0], tensor, weight, group[1] or None, name, has_left_steps, needs_all)
        return tensor if isinstance(value, torch.Tensor) else tensor.tolist()

    def _evaluators(self) -> Evaluators | None:
        """The parts of a replica must compute the same batches. Those of a pipeline could not agree on which are missing."""
        replicas, peers = self.trainer.replicas(is_computing=False), self._split.peers
        if replicas is None or replicas[1] == 1 or (peers is not None and not self._split.divides_batches):
            return None
        allreduce, _ = self._split.over_all_trainers(replicas[0], is_filler=peers is not None and peers.index > 0)
        over_parts, _ = self._split.over_all_trainers(None, is_filler=False)
        return None if allreduce is None else Evaluators(allreduce, self.trainer.replica_index(), replicas[1], over_parts=over_parts)

    @property
    def _is_in_step(self) -> bool:
        step = None if self._step_loop is None else self._step_loop.step
        return step is not None and not step.is_complete

    @property
    def _is_at_limit(self) -> bool:
        assert self._limits is not None
        limits = (self._limits.max_steps, self._settings.steps)
        return self.trainer.is_stopped or any(limit is not None and self.step >= limit for limit in limits)

    @property
    def _is_over(self) -> bool:
        assert self._limits is not None
        max_steps = self._limits.max_steps
        has_stopped = self._wants_stop or self._state.has_stopped or self.trainer.is_stopped
        return has_stopped or (max_steps is not None and self._state.steps_taken >= max_steps)

    def _end_step_loop(self) -> None:
        """Runs as soon as it is known that the script has left its loop over steps."""
        loop, self._step_loop = self._step_loop, None
        if loop is None:
            return
        self.runner.used_gradients.stop_watching()
        if loop.step is not None and not loop.step.has_begun:
            self.runner.leave_out(loop.step, loop.samples)
        elif loop.step is not None and not loop.step.is_complete:
            raise UsageError(_UNFINISHED_STEP)
        # A framework reads ahead unless its layout says otherwise, and so has reached the end of its loader in the last step.
        loop.samples.is_left_by_break = loop.step is not None and self._state.attached.framework is None
        loop.samples.end_epoch(loop.epoch, goes_on=self._state.position.epoch > loop.epoch or not self._is_over)
        self._state.reading.leave(loop.samples.data_loader)
        self.trainer.report_logged()

    def _while_closing(self, action: Callable[[], None]) -> None:
        """Python ignores the exceptions of a generator that `break` closes."""
        try:
            action()
        except Exception as error:
            self.trainer.fail(error)

    def _samples_of(self, loader: Any, layout: StepLayout) -> Samples:
        """A script may build a new loader for each epoch."""
        state, before = self._state, self._samples
        data_loader = data_loader_in(loader)
        if data_loader.batch_sampler is None:
            raise UsageError("job.steps() divides each batch among the trainers, so the DataLoader needs a batch_size or a batch_sampler")
        is_stream = isinstance(data_loader.dataset, IterableDataset)
        if layout.phases > 1 and (is_stream or self._settings.volatile):
            raise UsageError("phases need a dataset with indices and a synchronous strategy; let the optimizers take turns by step.number")
        if state.attached.framework is not None:
            # The user of a library cannot rewrite its sampler. An inner one comes first, because a pass over the outer one changes it.
            for sampler in loader.samplers if isinstance(loader, IteratedLoader) else reversed(samplers_of(data_loader)):
                find_sampler_state(sampler)
        is_drawn = state.is_ahead_of_script
        self.trainer.enter_steps()
        state.reading.follow_set_epoch(data_loader, state.position.epoch, is_drawn)
        state.randomness.follow_script(data_loader, state.position.epoch, is_drawn)
        if before is not None and before.loader is loader:
            before.layout = layout
            self._compare_data(before)
            return before
        known = self.trainer.known_size() if before is None else before.size
        state.reading.on_trainer = not isinstance(self.trainer, LoneTrainer)
        if is_stream:
            samples: Samples = StreamSamples(loader, layout, state.reading, known)
        elif isinstance(loader, IteratedLoader):
            samples = IteratedSamples(loader, layout, state.reading, state.position.epoch, is_first=before is None)
        else:
            samples = IndexedSamples(loader, layout, state.reading, state.position.epoch, known)
        self._samples = samples
        self._compare_data(samples)
        if before is None:
            self.trainer.use(samples)
        elif samples.size == before.size:
            before.close()
        else:
            raise UsageError("the loader has another length or batch size than in the first epoch; they must stay the same")
        return samples

    def _compare_data(self, samples: Samples) -> None:
        state = self._state
        if state.reading.on_trainer:
            state.data_check.begin_epoch(samples, state.position.epoch, state.position.samples > 0, self.trainer.agree)
            state.reading.digest = state.data_check.digest


def positive(name: str, value: int) -> int:
    if not isinstance(value, int) or value < 1:
        raise UsageError(f"{name} must be a whole number of at least 1, not {value!r}")
    return value


def _optional_positive(name: str, value: int | None) -> int | None:
    return None if value is None else positive(name, value)
