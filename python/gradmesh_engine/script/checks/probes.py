"""Lets a script compute the samples by which trainers are compared. training/trainer/loops/script/agreement-core.ts judges the results."""

import itertools
import platform
import zlib
from collections.abc import Generator, Iterator
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from ...data.batches import tensors_in
from ...data.fingerprint import fingerprint_of
from ...errors import UsageError
from ...node.channel import bytes_of
from ...node.protocol import Number, ProbeRequest, encode_number
from ...node.replies import Probe, ProbedPass, Status
from ...step.loss_check import FEW_SAMPLES, SAMPLES, Trial, is_small
from ...step.rounding import precision_of, rounding_differently
from ..loaders.samples import MicroBatch
from ..loaders.whole_batches import keeps_batches_whole
from ..objects.attached import Attached
from ..trainers.pass_times import UnobservedTrials
from ..trainers.trainer import Trainer
from .counters import restoring_counters
from .loss_trials import TRIAL_LOSS_SCALE, LossTrials
from .trial_runs import Outcome, TrialStep

# A trainer whose script has failed in a probe gives the reason under this name.
_FAILED = "failed_probe"
# A gradient is sent as this many sums with random signs, which preserve distances to within about a tenth.
_PROJECTIONS = 127


class Probes:
    """A probe is a trial of a step's first samples. Where it can, it also serves as the first trial of the loss."""

    def __init__(self, attached: Attached, trainer: Trainer, is_enabled: bool, sums_gradients: bool) -> None:
        self._sums_gradients = sums_gradients
        self.is_enabled = is_enabled
        self.is_running = False
        self._is_compared = False
        self._attached = attached
        self._trainer = trainer

    def run(self, request: ProbeRequest, trials: LossTrials, step: TrialStep, replicas: int | None) -> Generator[Any, None, Status]:
        """Yields the samples to the script, and returns the fields of the reply."""
        is_warm_up = request.get("isWarmUp", False)
        if not (self.is_enabled or is_warm_up) or trials.has_failed():
            return {}
        obstacle, _ = self._trainer.agree(_FAILED, None)
        if obstacle is not None:
            return {"probeObstacle": obstacle}

        micro_batch = self._choose_samples(request["samples"], step, replicas)
        bits = request.get("roundingBits")
        try:
            if bits is None:
                batches = [trials.read_for_probe(step, micro_batch)]
            else:
                # A script may change its batch in place.
                batches = [step.samples.get(micro_batch, step.upcoming) for _ in range(3)]
        except Exception as error:
            # If the data are at fault, the step itself reports that.
            return {"probeObstacle": f"the loader failed on {len(micro_batch.positions)} samples with {type(error).__name__}"}
        if is_warm_up:
            yield from self._warm_up(trials, step, micro_batch, batches[0])
            return {}
        digest = _digest_of(batches[0])
        settings = _settings_of(self._attached.optimizers)
        if self._sums_gradients:
            # A probe's gradient is unscaled, but that of a step enters the sum with this factor.
            settings["loss scale"] = [encode_number(self._attached.loss_scale())]

        check, effects = trials.runs.new_check()
        self.is_running = True
        # Nothing is restored between the first two passes, so they differ if the loss depends on the previous micro-batch.
        with restoring_counters(check.noise) as variables:
            for values in batches[:2]:
                gathers = yield from step.run_trial(check, effects, micro_batch, values)
        if bits is not None:
            with restoring_counters(check.noise), rounding_differently(self._attached.model, bits):
                yield from step.run_trial(check, effects, micro_batch, batches[2])
        self.is_running = False
        trials.runs.end_probe(Outcome(check, effects), variables, may_continue=bits is None and not gathers)

        probe = Probe(
            samples=len(micro_batch.positions),
            batch=digest,
            passes=[self._describe(trial) for trial in check.trials],
            settings=settings,
            variables={name: encode_number(value) for name, value in variables.numbers.items()},
            constants=zlib.crc32(repr(sorted(map(repr, check.noise.constants))).encode()),
            platform=_platform_of(self._attached.slots[0].tensor.device),
            bits=precision_of(check, self._attached.is_on_gpu),
            generators=variables.drawn,
            keepsRandom=check.noise.keeps_random,
            skipsDropout=check.noise.skips_dropout,
            hasOtherCode=self._trainer.has_other_code(),
            phases=step.samples.layout.phases,
        )
        self._is_compared = True
        return {"probe": probe}

    def check_scaler(self, is_alone: bool) -> None:
        """Runs before this trainer's first gradient enters a sum, which another loss scale would ruin. It may have had no probe."""
        if not (self._sums_gradients and self._attached.has_scaler):
            return
        scales_loss, _ = self._trainer.agree("scales_loss", self._attached.scales_loss)
        if scales_loss != self._attached.scales_loss and not (self._is_compared or is_alone):
            raise UsageError("the GradScaler is enabled on only some trainers, whose gradients cannot be added; enable it on all or none")

    def _warm_up(self, trials: LossTrials, step: TrialStep, micro_batch: MicroBatch, values: Any) -> Iterator[Any]:
        """Unlike other trials, this leaves the script's variables as the inner loop has set them."""
        check, effects = trials.runs.new_check()
        self.is_running = True
        yield from step.run_trial(UnobservedTrials(check), effects, micro_batch, values)
        self.is_running = False

    def give_up(self, reason: str) -> None:
        """Tells all trainers to do without probes."""
        self._trainer.agree(_FAILED, reason)

    def _choose_samples(self, limit: int, step: TrialStep, replicas: int | None) -> MicroBatch:
        layout = step.samples.layout
        first = step.batches[0]
        if layout.ranks is not None:
            return MicroBatch(step.whole.epoch, first)
        if not keeps_batches_whole(layout, replicas):
            limit = min(limit, SAMPLES if is_small(self._attached.model) else FEW_SAMPLES)
        return MicroBatch(step.whole.epoch, first[:limit][: layout.micro_batch_size])

    def _describe(self, trial: Trial) -> ProbedPass:
        # A micro-batch without labels does not count, and may have a loss of NaN.
        if trial.weight == 0:
            return {"loss": 0, "gradient": [0] * _PROJECTIONS}
        scale = TRIAL_LOSS_SCALE if self._attached.scales_loss else 1
        gradient = _projections_of(trial.gradients) * trial.weight / scale
        return {"loss": encode_number(trial.loss * trial.weight), "gradient": list(map(encode_number, gradient.tolist()))}


def _projections_of(values: torch.Tensor) -> torch.Tensor:
    rows = nn.functional.pad(values, (0, -len(values) % _PROJECTIONS)).view(-1, _PROJECTIONS)
    # Unlike PyTorch's generators, this gives the same signs in all versions.
    signs = [1 - 2 * (zlib.crc32(str(row).encode()) & 1) for row in range(len(rows))]
    return rows.new_tensor(signs) @ rows


def _digest_of(batch: Any) -> int:
    """It differs even if two machines have only decoded an image differently."""
    digest = zlib.crc32(repr(fingerprint_of([batch])).encode())
    for tensor in tensors_in(batch):
        if tensor.layout == torch.strided and not tensor.is_nested:
            digest = zlib.crc32(bytes_of(tensor), digest)
    return digest


def _settings_of(optimizers: list[Optimizer]) -> dict[str, list[Number]]:
    settings: dict[str, list[Number]] = {}
    for optimizer in optimizers:
        for key, value in itertools.chain.from_iterable(group.items() for group in optimizer.param_groups):
            for item in value if isinstance(value, tuple) else [value]:
                if isinstance(item, int | float) or (isinstance(item, torch.Tensor) and item.numel() == 1):
                    settings.setdefault(f"{key} of {type(optimizer).__name__}", []).append(encode_number(float(item)))
    return settings


def _platform_of(device: torch.device) -> str:
    processor = f"{platform.machine()} with {torch.backends.cpu.get_cpu_capability()}"
    if device.type == "cuda":
        processor = torch.cuda.get_device_name(device)
    return f"PyTorch {torch.__version__} on {processor}"
