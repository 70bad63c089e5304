"""Carries out what decisions.py decides for each call of one module in one mode."""

import contextlib
import functools
import math
import operator
import re
import sys
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from ...compat.torch_calls import describe_foreign_context, next_node_number, without_compiler
from ...step.token_costs import token_costs
from ..checks.part import Part, Subject
from ..checks.rows import check_numbers, count_rows, cut
from ..copies.arguments import Arguments
from ..copies.modes import Modes
from ..copies.pickling import is_subclass
from ..copies.snapshot import refuse_change
from ..doubts import Doubt, describe_error
from ..messages import Probe
from .call import DividedCall, Observer, Orders
from .chains import may_have_lane
from .decisions import SCRIPT, Candidate, ComputePartsHere, Divide, Examine, Situation, StayWhole, next_action
from .deferral import has_extensions
from .deferred import Deferred, allow_as_data, fetched, values_of
from .findings import Examination, Finding, compare_values, variant_of
from .host import Host
from .link import Plan
from .memory import keep_freed_memory
from .models import Model, Shipment, flags_of
from .noise import Division, NoiseLostError, Precedent
from .outputs import Outputs
from .repeats import compute_parts_here
from .rules import Agreement
from .savings import Savings
from .trainers import RemoteTrainer, Request, TrainerLostError
from .trimming import Trim, plan_trim

_MAX_FINDINGS = 64
# After this many trials, each further one doubles the number of calls until the next.
_FREE_TRIALS = 6
# Looking at a module takes milliseconds, so one that keeps being refused is looked at only once in this many calls.
_REFUSED_CALLS = 16
_DISTRIBUTED = "the script has a process for each GPU, as Lightning has by default; use mesh run, or give the script one device"
_TYPE_OF, _NODE_OF = operator.attrgetter("dtype"), operator.attrgetter("grad_fn")


@dataclass
class _Attempt:
    """One call on its way through a site."""

    subject: Subject
    arguments: Arguments
    finding: Finding
    precedent: Precedent
    shipment: Shipment | None = None


class Site:
    """The calls of one module in one mode, such as training. They stay whole until the link wants them and a trial has cleared them.

    A doubt about a call makes it and the next ones of its kind whole, and is printed once. A lost trainer makes only that call whole.

    Args:
        method: The method that it calls, unless that is the module itself. Its doubts are not printed, because the modules inside follow.
        is_replica: Whether its calls stand for those of `DataParallel`'s copies, whose attributes are not the module's.
    """

    def __init__(self, key: int, name: str, model: Model, host: Host, method: str = "", is_replica: bool = False) -> None:
        self.key = key
        self.name = name
        # Whether the latest call has stayed whole because of a doubt, so that the module's children may be tried.
        self.is_refused = False
        self._model, self._method, self._is_replica = model, method, is_replica
        self._host = host
        self._findings: dict[tuple[Hashable, Hashable], Finding] = {}
        self._calls = self._refusals = self._trials = self._next_trial = 0
        self._passing: set[str] = set()
        # The trainers that have computed such a call, and the most rows that fit the memory of some.
        self._measured: set[RemoteTrainer] = set()
        self._most_rows: dict[str, int] = {}
        # The first requests of the others, each with the number of copies of the weights that have shared the script's link.
        self._warming: dict[Request, int] = {}

    def divide(self, outer: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], precedent: Precedent) -> list[Any]:
        """Returns a list with the output, or an empty one after leaving everything as it was."""
        host = self._host
        self._calls += 1
        if host.forced is None and precedent.division is None:
            is_resting = self._refusals > _REFUSED_CALLS and self._calls % _REFUSED_CALLS
            if is_resting or not host.link.plans.get(self.key, Plan()).is_wanted:
                return []
        finding = None
        try:
            subject, arguments, finding = self._look_at(outer, args, kwargs)
            attempt = _Attempt(subject, arguments, finding, precedent)
            if finding.resting > 0:
                finding.resting -= 1
                self._note_refusal(True)
                return self._keeping_noise(attempt)
            try:
                return self._carry_out(attempt) or self._keeping_noise(attempt)
            except TrainerLostError:
                return self._keeping_noise(attempt)
            except Doubt as doubt:
                self._refuse(finding, doubt)
                return self._keeping_noise(attempt)
        except Doubt as doubt:
            self._refuse(finding, doubt)
        except NoiseLostError:
            raise
        except Exception as error:
            # If `forward` has raised it, the whole call will raise it again.
            self._refuse(finding, Doubt(f"an attempt to divide it has ended with {describe_error(error)}", may_pass=True))
        return []

    def examine_early(self, outer: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Begins the trial after a long first call of training, so that it runs beside that call's backward pass."""
        host = self._host
        if host.forced is None and torch.is_grad_enabled() and host.trainers.live() and host.link.first_plan(self.key).is_wanted:
            # The next call finds the same obstacle, and reports it.
            with contextlib.suppress(Doubt, Exception):
                attempt = _Attempt(*self._look_at(outer, args, kwargs), Precedent())
                keep_freed_memory(attempt.subject.device)
                # The call may have added its results to its arguments, which the next call will not have.
                if not any(map(_NODE_OF, attempt.arguments.tensors)):
                    self._carry_out(attempt, is_over=True)

    def _look_at(self, outer: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Subject, Arguments, Finding]:
        module = without_compiler(outer)
        context = describe_foreign_context() or (sys.gettrace() and "a debugger traces the script")
        if context or (torch.distributed.is_available() and torch.distributed.is_initialized() and torch.distributed.get_world_size() > 1):
            raise Doubt(context or _DISTRIBUTED, may_pass=bool(context))
        device = next(module.parameters()).device
        if device.type not in ("cpu", "cuda"):
            raise Doubt(f"it is on the device {device.type}")
        state, kinds = self._model.look_at(module)
        subject = Subject(
            module, outer, state, device, Modes.current(device, self._host.has_local_batch_norm), torch.get_rng_state(), False, self._method
        )
        if torch.is_grad_enabled() and any(map(_NODE_OF, state.tensors)):
            raise Doubt("it holds a tensor that is part of an autograd graph, such as a stored loss or a pruned weight")
        arguments = Arguments(args, kwargs)
        if not any(tensor.ndim > 0 for tensor in arguments.tensors):
            raise Doubt("none of its arguments has rows")
        forms = tuple(
            (t.dtype, t.device, is_subclass(t) and type(t), t.requires_grad, *(size == 1 for size in t.shape)) for t in arguments.tensors
        )
        modes = subject.modes.grad, subject.modes.inference, subject.modes.autocast
        of_module = kinds, modes, device, bytes(flags_of(state.tensors)), tuple(map(_TYPE_OF, state.tensors))
        key = of_module, (arguments.kinds, forms)
        if (finding := self._findings.get(key)) is None:
            if len(self._findings) >= _MAX_FINDINGS:
                del self._findings[next(iter(self._findings))]
            finding = self._findings[key] = Finding.beside([other for (own, _), other in self._findings.items() if own == of_module])
        return subject, arguments, finding

    def _carry_out(self, attempt: _Attempt, is_over: bool = False) -> list[Any]:
        finding = attempt.finding
        while finding.examination is None or self._conclude(finding):
            trainers = self._free_trainers(attempt)
            action = next_action(self._situation(attempt, list(trainers.values())))
            if isinstance(action, Examine):
                self._note_trial()
                layout = finding.layout if self._rows_of(attempt) is not None else None
                finding.examination = Examination(self._shipment_of(attempt), trainers[action.trainer], [1, 1], layout, action.halvings)
                continue
            if is_over or isinstance(action, ComputePartsHere):
                return []
            self._warm_up(attempt, [trainers[trainer] for trainer in action.warming], is_working=isinstance(action, Divide))
            if isinstance(action, StayWhole):
                return []
            output = self._call(attempt, action.own_rows, {trainers[trainer]: rows for trainer, rows in action.rows.items()})
            # Without a fitting template, the script computes a row after all.
            if output or action.own_rows or finding.templates.are_usable(attempt.subject):
                return output
        return []

    def _situation(self, attempt: _Attempt, trainers: Sequence[RemoteTrainer]) -> Situation:
        finding, rows, is_forced = attempt.finding, self._rows_of(attempt), self._host.forced is not None
        shares = self._host.link.plans.get(self.key, Plan()).shares or {}
        division = attempt.precedent.division
        # A call with other rows would get other noise under plain Python too.
        is_alike = division is None or division.fits(attempt.arguments.tensors)
        return Situation(
            rows,
            [Candidate(each.id, each.environment, is_forced or each in self._measured, self._most_rows.get(each.id)) for each in trainers],
            shares,
            is_forced,
            is_cleared=rows is not None and finding.has_seen(rows),
            may_examine=self._may_examine(),
            lost_trials=finding.lost_trials,
            has_template=shares.get(SCRIPT) == 0 and finding.templates.are_usable(attempt.subject),
            repeats_noise=attempt.precedent.exists and is_alike and (finding.has_noise or division is not None),
            precedent=division,
            resident=self._resident_rows(attempt),
        )

    @staticmethod
    def _resident_rows(attempt: _Attempt) -> dict[str, int] | None:
        for tensor, dim in zip(attempt.arguments.tensors, attempt.finding.layout or (), strict=False):
            if (values := values_of(tensor)) is not None and values.dim == dim:
                return {shard.trainer.id: size for shard, size in zip(values.shards, values.sizes, strict=True)}
        return None

    def _keeping_noise(self, attempt: _Attempt) -> list[Any]:
        """Computes a call that has not been divided in the parts of its precedent, if it has one."""
        division = attempt.precedent.division
        if division is None or not division.fits(attempt.arguments.tensors):
            return []
        return [compute_parts_here(self._shipment_of(attempt), division)]

    @staticmethod
    def _rows_of(attempt: _Attempt) -> int | None:
        return None if attempt.finding.layout is None else count_rows(attempt.arguments.tensors, attempt.finding.layout)

    def _shipment_of(self, attempt: _Attempt) -> Shipment:
        if attempt.shipment is None:
            outlives_update = (attempt.finding.deferral.is_active() or attempt.finding.has_padded_outputs()) and any(
                flags_of(attempt.subject.state.tensors)
            )
            attempt.shipment = Shipment(self._model, attempt.subject, attempt.arguments, self._host.table, outlives_update)
        return attempt.shipment

    def _warm_up(self, attempt: _Attempt, trainers: Sequence[RemoteTrainer], is_working: bool) -> None:
        for trainer in trainers:
            assert attempt.finding.layout is not None
            inputs, _ = cut(list(map(fetched, attempt.arguments.tensors)), attempt.finding.layout, [2, (self._rows_of(attempt) or 0) - 2])
            self._warming[self._shipment_of(attempt).send(trainer, functools.partial(Probe, rows=2), inputs, 0)] = (
                len(trainers) + is_working
            )

    def _call(self, attempt: _Attempt, own_rows: int, rows: dict[RemoteTrainer, int]) -> list[Any]:
        host, finding, shipment = self._host, attempt.finding, self._shipment_of(attempt)
        assert finding.layout is not None
        observer = Observer(
            timed=lambda direction, parts: host.link.send(
                {"type": "pass", "site": self.key, "direction": direction, "parts": parts, "normalizes": finding.normalizes}
            ),
            doubted=lambda doubt: self._refuse(finding, doubt),
            finished=host.finish,
        )
        host.release_finished()
        keep_freed_memory(attempt.subject.device)
        trim = self._trim_for(attempt, [own_rows, *rows.values()])
        if trim is None:
            deferred = finding.deferral.take()
        else:
            deferred = [place for place, dims in enumerate(trim.padding.dims) if dims]
            own_rows, rows = trim.sizes[0], dict(zip(rows, trim.sizes[1:], strict=True))
        if deferred:
            allow_as_data()
        orders = Orders(finding.layout, deferred, finding.denominators, finding.normalizes, finding.savings, trim)
        call = DividedCall(shipment, orders, own_rows, rows, host.chains, observer)
        try:
            first_node = next_node_number()
            own = call.compute() if own_rows else None
            call.await_trainers()
            found = None
            if finding.confirms_savings(call):
                found = self._template_for(call, finding) if own is None else self._agreement_for(call, finding, own)
            output = (
                []
                if found is None
                else [Outputs(call, found[1], finding.deferral, finding.note_padding_read).join(found[0], host.accumulation, first_node)]
            )
        except BaseException as error:
            call.abandon()
            shipment.generators.restore()
            if trim is not None and isinstance(error, Exception | Doubt) and not isinstance(error, TrainerLostError):
                finding.trimming_failures += 1
                return []
            if isinstance(error, Doubt) and any([self._note_failure(remote.request, call.sizes[remote.index]) for remote in call.remotes]):
                return []
            raise
        if found is None:
            shipment.generators.restore()
            return []
        if finding.has_noise:
            environments = [trainer.environment for trainer in rows]
            attempt.precedent.division = Division(call.layout, call.sizes, found[1].rule.joins, environments, finding.normalizes, trim)
            if own is None:
                # The trainers' seeds follow from the script's generators, so those must move.
                torch.rand(1, device=call.device)
        host.note_outputs(self.key, call)
        finding.failures = 0
        self._note_refusal(False)
        return output

    def _trim_for(self, attempt: _Attempt, sizes: list[int]) -> Trim | None:
        finding, subject, tensors = attempt.finding, attempt.subject, attempt.arguments.tensors
        if (division := attempt.precedent.division) is not None and division.fits(tensors):
            return division.trim if division.trim is not None and division.trim.fits(tensors) else None
        if finding.has_padded_outputs() and has_extensions():
            return None
        if finding.padding is None or not finding.may_trim() or any(isinstance(tensor, Deferred) for tensor in tensors):
            return None
        costs = subject.derived(token_costs, lambda: token_costs(subject.module, subject.device))
        return costs and plan_trim(finding.padding, tensors, sizes, costs)

    def _agreement_for(self, call: DividedCall, finding: Finding, own: Part) -> tuple[Part, Agreement] | None:
        """Returns None if the parts need a trial that has not ended. Raises `Doubt` if they disagree."""
        summaries = [own.summary, *(remote.summary for remote in call.remotes)]
        if not call.normalizes and any(summary.layers for summary in summaries):
            finding.normalizes = True
            return None
        if self._is_replica and own.changes.edits:
            refuse_change(own.changes.first_path())
        key = *map(id, summaries), *call.sizes, call.trim is None
        agreement = finding.agreements.get(key)
        if agreement is None:
            # The sizes of trimmed parts follow their widths.
            numbers = [each.numbers if call.trim is None else each.factors for each in summaries]
            check_numbers(list(zip(call.sizes, (each.signature for each in summaries), numbers, strict=True)))
            rule = finding.rule_for(summaries, call, len(own.denominators))
            if rule is None and self._may_examine():
                self._note_trial()
                finding.examination = Examination.of_divided(call, own, finding.lost_trials)
                rule = finding.rule_for(summaries, call, len(own.denominators)) if self._conclude(finding) else None
            finding.trimming_failures += rule is None and call.trim is not None
            if rule is None:
                # The parts were computed in vain, which should not happen in every call.
                finding.resting = max(0, self._next_trial - self._calls) if finding.examination is None else 0
                return None
            if not rule.is_probed:
                compare_values(call, rule)
            agreement = Agreement.of(call, rule, summaries)
            if own.is_recorded and all(remote.computed.summary_id is not None for remote in call.remotes):
                finding.agree(key, agreement)
        if call.trim is not None and agreement.rule.padding != call.trim.padding:
            finding.trimming_failures += 1
            return None
        if _lacks_denominators(agreement, [own.denominators, *(remote.computed.denominators for remote in call.remotes)]):
            return None
        if (self._host.link.plans.get(self.key, Plan()).shares or {}).get(SCRIPT) == 0:
            finding.templates.add(variant_of(summaries[1:], call.sizes), call.shipment.subject, own, agreement.rule)
        return own, agreement

    def _template_for(self, call: DividedCall, finding: Finding) -> tuple[Part, Agreement] | None:
        """Returns None if no template has the trainers' operators."""
        summaries = [remote.summary for remote in call.remotes]
        check_numbers([(rows, each.signature, each.numbers) for rows, each in zip(call.sizes[1:], summaries, strict=True)])
        template = finding.templates.take(variant_of(summaries, call.sizes))
        return template and (template.part, Agreement.of(call, template.rule, summaries))

    def _free_trainers(self, attempt: _Attempt) -> dict[str, RemoteTrainer]:
        trainers, forced = self._host.live_trainers(), self._host.forced
        self._take_measurements(attempt.subject, attempt.finding.savings)
        self._measured.intersection_update(trainers)
        fit = [trainer for trainer in trainers if self._model.key not in trainer.unfit]
        return {trainer.id: trainer for trainer in fit[:forced] if forced is not None or not trainer.is_examining()}

    def _may_examine(self) -> bool:
        return self._host.forced is not None or self._calls >= self._next_trial

    def _note_trial(self) -> None:
        self._trials += 1
        self._next_trial = self._calls + 2 ** min(max(0, self._trials - _FREE_TRIALS), 10)

    def _conclude(self, finding: Finding) -> bool:
        """Returns whether the finding's examination has ended without a doubt. Only with `--trainers` does it wait for that."""
        examination = finding.examination
        if examination is None or (self._host.forced is None and not examination.is_done()):
            return False
        finding.examination = None
        examination.trial.wait()
        if self._note_failure(examination.trial):
            return True
        finding.lost_trials += examination.trial.reply is None
        examination.conclude(finding)
        self._warming[examination.trial] = 1
        self._note_refusal(False)
        return True

    def _take_measurements(self, subject: Subject, savings: Savings) -> None:
        """Tells the link about each trainer that has answered its first request, and how fast its connection was."""
        for request in [request for request in self._warming if request.is_done]:
            trainer, copies = request.trainer, self._warming.pop(request)
            if request.reply is None or trainer in self._measured or self._host.forced is not None or self._note_failure(request):
                continue
            try:
                request.result(object)
            except Doubt as doubt:
                trainer.unfit.add(self._model.key)
                self._host.tell(f"{trainer.name} takes no part in {self._model.name}: {doubt}")
                continue
            self._measured.add(trainer)
            trained = savings.trained_bytes(subject.state.tensors) if subject.modes.grad else 0
            # That request has taken the sockets, which say nothing about a lane.
            seconds = 0.0 if may_have_lane(None, trainer, subject.device) else float(request.reply.waiting_seconds)
            transfer = {"bytes": copies * request.size, "seconds": seconds, "trainedBytes": trained}
            self._host.link.ask_for_plan({"type": "ready", "site": self.key, "trainer": trainer.id, **transfer})

    def _note_failure(self, request: Request, rows: int = 0) -> bool:
        """Returns whether a request has failed for a reason of its trainer alone, which then gets fewer rows or none."""
        failure, trainer = request.failure(), request.trainer
        if failure is None or failure.kind not in ("unfit", "memory"):
            return False
        if failure.kind == "memory" and rows > 1:
            self._most_rows[trainer.id] = 2 * rows // 3
            return True
        trainer.unfit.add(self._model.key)
        remedy = "; install it there, or pass --requirements auto" if "ModuleNotFoundError" in str(failure.reason) else ""
        problem = f"cannot load {self._model.name} ({failure.reason}){remedy}"
        self._host.tell(f"{trainer.name} {problem if failure.kind == 'unfit' else f'has too little memory for {self._model.name}'}")
        return True

    def _refuse(self, finding: Finding | None, doubt: Doubt) -> None:
        self._note_refusal(True)
        if finding is not None:
            finding.fail(doubt)
        topic = re.sub(r"-?\d[\d.e+-]*", "", str(doubt))
        # A reason that may pass is worth a line only when it comes back.
        if (not doubt.may_pass or topic in self._passing) and not self._method:
            self._host.tell(f"{self.name} stays whole: {doubt}", topic)
        self._passing.add(topic)

    def _note_refusal(self, is_refused: bool) -> None:
        self.is_refused, self._refusals = is_refused, self._refusals + 1 if is_refused else 0


def _lacks_denominators(agreement: Agreement, parts: Sequence[Sequence[float]]) -> bool:
    """A steady part has only those that the rules needed when it began."""
    return any(math.isnan(own[place]) for join in agreement.rule.joins for place in join.denominators if place >= 0 for own in parts)
