"""Decides for each call of one module in one mode whether it is divided, and divides it."""

import collections
import itertools
import re
import sys
import weakref
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from ...compat.torch_calls import describe_foreign_context
from ..checks.effects import Generators
from ..checks.part import Subject
from ..checks.rows import count_rows, cut, sizes_for
from ..checks.trace import BATCH_NORM
from ..copies.checksums import TensorTable
from ..copies.modes import Modes
from ..copies.pickling import Arguments
from ..doubts import Doubt, describe_error
from .accumulation import Accumulation
from .call import DividedCall, Observer
from .chains import Chains
from .exchange import Exchange
from .findings import Examination, Finding, variant_of
from .link import Link, Plan
from .models import Model, Shipment
from .trainers import RemoteTrainer, Request, TrainerLostError, Trainers, wait_for

_MAX_FINDINGS = 64
# After this many trials, each further one doubles the number of calls until the next.
_FREE_TRIALS = 6
# Looking at a module takes milliseconds, so one that keeps being refused is looked at only once in this many calls.
_REFUSED_CALLS = 16
# A second backward pass is possible for this many calls after their first.
_KEPT_CALLS = 4


@dataclass
class Host:
    """What all sites share."""

    link: Link
    trainers: Trainers
    # With `--trainers`, the number of those besides the script. All calls are then divided equally.
    forced: int | None
    has_local_batch_norm: bool
    table: TensorTable = field(default_factory=TensorTable)
    finished: collections.deque[DividedCall] = field(default_factory=collections.deque)
    # The latest calls that have deferred outputs.
    deferring: collections.deque[weakref.ref[DividedCall]] = field(default_factory=collections.deque)
    told: set[str] = field(default_factory=set)
    has_waited: bool = False
    accumulation: Accumulation = field(default_factory=Accumulation)

    def __post_init__(self) -> None:
        self.chains = Chains(self.link, self.forced is not None, self.tell)

    def tell(self, line: str, topic: str | None = None) -> None:
        if (topic or line) not in self.told:
            self.told.add(topic or line)
            self.link.say(line)

    def note_outputs(self, call: DividedCall) -> None:
        """An output that the script keeps through later calls is going to be read, and must not depend on a trainer until then."""
        if call.values:
            self.deferring.append(weakref.ref(call))
            self.fetch_outputs(leaving=_KEPT_CALLS)

    def fetch_outputs(self, leaving: int = 0) -> None:
        while len(self.deferring) > leaving:
            if (call := self.deferring.popleft()()) is not None:
                call.fetch_outputs()

    def finish(self, call: DividedCall) -> None:
        if call not in self.finished:
            self.finished.append(call)
        if len(self.finished) > _KEPT_CALLS:
            self.finished.popleft().release()


class Site:
    def __init__(self, key: int, name: str, model: Model, host: Host) -> None:
        self.key = key
        self.name = name
        # Whether the latest call has stayed whole because of a doubt, so that the module's children may be tried.
        self.is_refused = False
        self._model = model
        self._host = host
        self._findings: dict[Hashable, Finding] = {}
        self._calls = self._refusals = self._trials = self._next_trial = 0
        self._passing: set[str] = set()
        # The trainers that have computed such a call.
        self._measured: set[RemoteTrainer] = set()
        # The first requests of the others, each with the number of copies of the weights that have shared the script's link.
        self._warming: dict[Request, int] = {}

    def divide(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[Any]:
        """Returns a list with the output, or an empty one after leaving everything as it was."""
        host = self._host
        self._calls += 1
        if host.forced is None:
            is_resting = self._refusals > _REFUSED_CALLS and self._calls % _REFUSED_CALLS
            if is_resting or not host.link.plans.get(self.key, Plan()).is_wanted:
                return []
        finding = None
        try:
            subject, arguments, finding = self._look_at(module, args, kwargs)
            if finding.resting > 0:
                finding.resting -= 1
                self._note_refusal(True)
                return []
            return self._attempt(subject, arguments, finding)
        except Doubt as doubt:
            self._refuse(finding, doubt)
        except TrainerLostError:
            pass
        except Exception as error:
            # If `forward` has raised it, the whole call will raise it again.
            self._refuse(finding, Doubt(f"it fails when it is divided ({describe_error(error)})", may_pass=True))
        return []

    def _look_at(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Subject, Arguments, Finding]:
        context = describe_foreign_context() or (sys.gettrace() and "a debugger traces the script")
        if context or (torch.distributed.is_available() and torch.distributed.is_initialized() and torch.distributed.get_world_size() > 1):
            raise Doubt(context or "the script distributes its work itself; use mesh run")
        if isinstance(module, nn.DataParallel) and len(module.device_ids) > 1:
            raise Doubt("DataParallel divides it among this machine's GPUs; remove that to use the mesh")
        device = next(module.parameters()).device
        if device.type not in ("cpu", "cuda"):
            raise Doubt(f"it is on the device {device.type}")
        state, kinds = self._model.look_at(module)
        subject = Subject(module, state, device, Modes.current(device), torch.get_rng_state(), is_trainer=False)
        if subject.batch_norms() and not self._host.has_local_batch_norm:
            raise Doubt(BATCH_NORM)
        if torch.is_grad_enabled() and any(tensor.grad_fn is not None for tensor in state.tensors):
            raise Doubt("it holds a tensor that is part of an autograd graph, such as a stored loss or a pruned weight")
        arguments = Arguments(args, kwargs)
        if not any(tensor.ndim > 0 for tensor in arguments.tensors):
            raise Doubt("none of its arguments has rows")
        forms = tuple((t.dtype, t.device, type(t), t.requires_grad, *(size == 1 for size in t.shape)) for t in arguments.tensors)
        key = kinds, arguments.kinds, forms, subject.modes[:3], device, tuple((t.requires_grad, t.dtype) for t in state.tensors)
        if key not in self._findings and len(self._findings) >= _MAX_FINDINGS:
            del self._findings[next(iter(self._findings))]
        return subject, arguments, self._findings.setdefault(key, Finding())

    def _attempt(self, subject: Subject, arguments: Arguments, finding: Finding) -> list[Any]:
        host = self._host
        is_forced = host.forced is not None
        if is_forced and not host.has_waited:
            host.link.wait_until(lambda: host.link.is_wait_over or len(host.trainers.live()) >= (host.forced or 0))
            host.has_waited = True
        if finding.examination is not None and not self._conclude(finding):
            return []
        self._take_measurements(subject)
        trainers = self._available_trainers()
        rows = None if finding.layout is None else count_rows(arguments.tensors, finding.layout)
        needs_trial = rows is None or not finding.has_seen(rows)
        planned = host.link.plans.get(self.key, Plan()).shares or {}
        new = [] if is_forced else [trainer for trainer in trainers if trainer not in self._measured]
        working = trainers if is_forced else [trainer for trainer in trainers if trainer.id in planned and trainer not in new]
        if not trainers or not (self._may_examine() if needs_trial else new or working):
            return []
        shipment = Shipment(self._model, subject, arguments, host.table, Generators(subject.device))
        if needs_trial:
            finding.examination = Examination(shipment, trainers[0], [1, 1], None if rows is None else finding.layout)
            self._note_trial()
            if not self._conclude(finding):
                return []
        assert finding.layout is not None
        rows = count_rows(arguments.tensors, finding.layout) or 0
        for trainer in new:
            inputs = cut(arguments.tensors, finding.layout, [2, rows - 2])[0]
            header = {"type": "probe", "layout": finding.layout, "rows": 2}
            self._warming[shipment.send(trainer, header, inputs, 0)] = len(new) + bool(working)
        shares = [planned.get("", 1), *(planned.get(trainer.id, 1) for trainer in working)]
        if not working:
            return []
        # Without a template, a script that should have no rows computes one.
        if (
            shares[0] == 0
            and finding.templates.are_usable(subject.state)
            and (output := self._call(shipment, finding, rows, shares, working))
        ):
            return output
        return self._call(shipment, finding, rows, shares, working, least=1)

    def _call(
        self, shipment: Shipment, finding: Finding, rows: int, shares: list[float], trainers: list[RemoteTrainer], least: int = 0
    ) -> list[Any]:
        """The script gets at least `least` rows."""
        assert finding.layout is not None
        own_size, *others = sizes_for(rows, shares, least)
        trainers, sizes = list(itertools.compress(trainers, others)), [own_size, *filter(None, others)]
        if not trainers:
            return []
        link = self._host.link
        observer = Observer(
            timed=lambda timing: link.send({"type": "pass", "site": self.key, **timing}),
            doubted=lambda doubt: self._refuse(finding, doubt),
            warn=self._host.tell,
            finished=self._host.finish,
        )
        exchange = Exchange(self._host.chains, self._host.accumulation, trainers, shipment.subject.device)
        call = DividedCall(shipment, finding.layout, sizes, exchange, finding.unread or set(), observer)
        try:
            output = (
                self._join_with_own_part(call, shipment, finding, shares[0] == 0) if own_size else _join_trainers(call, shipment, finding)
            )
        except BaseException as error:
            call.abandon()
            shipment.generators.restore()
            if isinstance(error, Doubt) and any([self._note_unfit(remote.request) for remote in call.remotes]):
                return []
            raise
        if not output:
            shipment.generators.restore()
            return []
        self._host.note_outputs(call)
        finding.failures = 0
        self._note_refusal(False)
        return output

    def _join_with_own_part(self, call: DividedCall, shipment: Shipment, finding: Finding, needs_template: bool) -> list[Any]:
        own = call.compute()
        signatures = [remote.reply["signature"] for remote in call.remotes]
        variant = variant_of([own.signature, *signatures], call.sizes)
        if variant not in finding.rules and self._may_examine():
            generators = Generators(shipment.subject.device)
            finding.examination = Examination.of_divided(shipment, call, own)
            generators.restore()
            self._note_trial()
            self._conclude(finding)
        if variant not in finding.rules:
            # The parts were computed in vain, which should not happen in every call.
            finding.resting = max(0, self._next_trial - self._calls) if finding.examination is None else 0
            return []
        if needs_template:
            finding.templates.add(variant_of(signatures, call.sizes), shipment, own, finding.rules[variant])
        return [call.join(own, finding.rules[variant])]

    def _available_trainers(self) -> list[RemoteTrainer]:
        trainers, table = self._host.trainers.live(), self._host.table
        freed = [("tensor", table.freed.pop()) for _ in range(len(table.freed))]
        for trainer in trainers:
            trainer.freed += freed
        self._measured.intersection_update(trainers)
        fit = [trainer for trainer in trainers if self._model.key not in trainer.unfit]
        return fit[: self._host.forced] if self._host.forced is not None else [trainer for trainer in fit if not trainer.is_examining()]

    def _may_examine(self) -> bool:
        return self._host.forced is not None or self._calls >= self._next_trial

    def _note_trial(self) -> None:
        self._trials += 1
        self._next_trial = self._calls + 2 ** min(max(0, self._trials - _FREE_TRIALS), 10)

    def _conclude(self, finding: Finding) -> bool:
        """Returns whether the finding's examination has cleared its call. Only with `--trainers` does it wait for that."""
        examination = finding.examination
        if examination is None or (self._host.forced is None and not examination.is_done()):
            return False
        finding.examination = None
        examination.trial.wait()
        if self._note_unfit(examination.trial):
            return False
        examination.conclude(finding)
        self._warming[examination.trial] = 1
        self._note_refusal(False)
        return True

    def _take_measurements(self, subject: Subject) -> None:
        """Tells the link about each trainer that has answered its first request, and how fast its connection was."""
        for request in [request for request in self._warming if request.done.is_set()]:
            trainer, copies = request.trainer, self._warming.pop(request)
            if request.reply is None or trainer in self._measured or self._host.forced is not None or self._note_unfit(request):
                continue
            try:
                reply = wait_for(request)
            except Doubt as doubt:
                trainer.unfit.add(self._model.key)
                self._host.tell(f"{trainer.name} takes no part in {self._model.name}: {doubt}")
                continue
            self._measured.add(trainer)
            trained = sum(tensor.nbytes for tensor in subject.state.tensors if tensor.requires_grad) if subject.modes.grad else 0
            transfer = {"bytes": copies * request.size, "seconds": float(reply["readingSeconds"]), "trainedBytes": trained}
            self._host.link.ask_for_plan({"type": "ready", "site": self.key, "trainer": trainer.id, **transfer})

    def _note_unfit(self, request: Request) -> bool:
        """Leaves a trainer out if it could not load the module, and returns whether that is so."""
        cause = (request.reply or {}).get("unfit")
        if cause is not None:
            request.trainer.unfit.add(self._model.key)
            remedy = "; install it there, or pass --requirements auto" if "ModuleNotFoundError" in str(cause) else ""
            self._host.tell(f"{request.trainer.name} cannot load {self._model.name} ({cause}){remedy}")
        return cause is not None

    def _refuse(self, finding: Finding | None, doubt: Doubt) -> None:
        self._note_refusal(True)
        if finding is not None:
            finding.fail(doubt)
        topic = re.sub(r"-?\d[\d.e+-]*", "", str(doubt))
        # A reason that may pass is worth a line only when it comes back.
        if not doubt.may_pass or topic in self._passing:
            self._host.tell(f"{self.name} stays whole: {doubt}", f"{self.name}: {topic}")
        self._passing.add(topic)

    def _note_refusal(self, is_refused: bool) -> None:
        self.is_refused, self._refusals = is_refused, self._refusals + 1 if is_refused else 0


def _join_trainers(call: DividedCall, shipment: Shipment, finding: Finding) -> list[Any]:
    """Joins a call in which the script has no rows. Returns an empty list if no template has the trainers' operators."""
    call.await_trainers()
    template = finding.templates.take(variant_of([remote.reply["signature"] for remote in call.remotes], call.sizes))
    if template is None:
        return []
    output = call.join(template.part, template.rule)
    template.advance_generator(shipment.subject.device)
    return [output]
