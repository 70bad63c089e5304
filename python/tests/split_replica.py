"""Runs the parts of a replica as processes without a mesh, and trains a script's objects on them as a trainer would."""

import io
import multiprocessing
import multiprocessing.connection
import tempfile
import traceback
from collections.abc import Callable

import torch

from gradmesh_engine.errors import UsageError
from gradmesh_engine.node.protocol import Join
from gradmesh_engine.parts import building
from gradmesh_engine.parts.cuts import decode_plan
from gradmesh_engine.parts.split import Peers
from gradmesh_engine.script.splits.pipeline_objects import PipelineObjects
from gradmesh_engine.script.splits.placement import DeferredMoves
from gradmesh_engine.script.splits.sharded_objects import ShardedObjects

_FORK = multiprocessing.get_context("fork")
_LIMIT_SECONDS = 120
RATE = 0.1


class QueuePeers(Peers):
    def __init__(self, index, count, queues, folder):
        self.index, self.count, self._queues, self.folder = index, count, queues, folder
        self.join_request = Join(message={}, folder=folder, generation_file=folder)

    def send(self, part, data, wait=False):
        self._queues[self.index][part].put(bytes(data))

    def receive(self, part):
        return self._queues[part][self.index].get()


def on_parts(count: int, function: Callable[[QueuePeers], object]) -> list:
    """Returns what the function returns on each part. The first error of a part is raised here."""
    queues = [[_FORK.Queue() for _ in range(count)] for _ in range(count)]
    pipes = [_FORK.Pipe(duplex=False) for _ in range(count)]
    with tempfile.TemporaryDirectory() as folder:
        arguments = [(function, QueuePeers(index, count, queues, folder), pipes[index][1]) for index in range(count)]
        processes = [_FORK.Process(target=_run_part, args=own) for own in arguments]
        try:
            for process in processes:
                process.start()
            return _collect([reader for reader, _ in pipes], [process.sentinel for process in processes])
        finally:
            for process in processes:
                process.kill()
                process.join()


def _collect(readers, sentinels):
    results = {}
    while len(results) < len(readers):
        ready = multiprocessing.connection.wait([*readers, *sentinels], _LIMIT_SECONDS)
        assert ready and ready[0] in readers, "a part has died or hangs"
        error, results[ready[0]] = torch.load(io.BytesIO(ready[0].recv_bytes()), weights_only=False)
        if error is not None:
            raise error
    return [results[reader] for reader in readers]


def _run_part(function, peers, pipe):
    building.defers_in_script = True
    try:
        outcome = (None, function(peers))
    except UsageError as error:
        outcome = (error, None)
    except BaseException:
        outcome = (AssertionError(f"part {peers.index} failed:\n{traceback.format_exc()}"), None)
    data = io.BytesIO()
    torch.save(outcome, data)
    pipe.send_bytes(data.getvalue())
    # The others would take the end of this process for a failure.
    multiprocessing.connection.wait([multiprocessing.parent_process().sentinel])


def _seeded(function, *args):
    torch.manual_seed(1)
    return function(*args)


def _optimizer_of(model):
    # Weight decay shows whether a parameter without a gradient has got zeros instead.
    return torch.optim.SGD([p for p in model.parameters() if p.requires_grad], RATE, momentum=0.9, weight_decay=0.1)


def train_whole(build, loss_of, steps):
    """The reference. Each step is a list of micro-batches, each of which is a list of samples. Returns the final `state_dict`."""
    model = _seeded(build)
    optimizer = _optimizer_of(model)
    for step in steps:
        optimizer.zero_grad()
        for samples in step:
            (_seeded(loss_of, model, samples) * len(samples) / sum(map(len, step))).backward()
        optimizer.step()
    return model.state_dict()


def train_sharded(build, loss_of, steps):
    """Like `train_whole`, with one part for each micro-batch of a step."""

    def part(peers):
        moves = DeferredMoves()
        model = _seeded(build)
        optimizer = _optimizer_of(model)
        sharded = ShardedObjects(model, [model], [optimizer], [], peers, moves, peers.folder)
        sharded.driver.join(peers.join_request)
        for step in steps:
            samples = step[peers.index]
            optimizer.zero_grad()
            with sharded.group.computing():
                loss = _seeded(loss_of, model, samples)
                with sharded.backward_pass(len(samples)):
                    loss.backward()
                sharded.end_micro_batch(loss.item(), len(samples))
            optimizer.step()
        return {name: sharded.whole(tensor).clone() for name, tensor in model.state_dict().items()}

    return on_parts(len(steps[0]), part)[0]


def train_staged(build, loss_of, steps, count=2, cuts=(), traced=None):
    """Like `train_whole`, on a pipeline. The stages are chosen from the samples `traced`, by default those of the first micro-batch."""

    def open_stage(peers, plan):
        moves = DeferredMoves()
        model = _seeded(build)
        optimizer = _optimizer_of(model)
        return model, optimizer, PipelineObjects(model, [model], [optimizer], [], peers, moves, peers.folder, plan)

    def stage(peers):
        model, _, planning = open_stage(peers, None)
        plan = planning.plan_stages(lambda: _seeded(loss_of, model, traced or steps[0][0]), cuts, [])
        model, optimizer, staged = open_stage(peers, decode_plan(plan.encode()))
        for step in steps:
            _staged_step(model, staged, loss_of, step)
            optimizer.step()
            optimizer.zero_grad()
        staged.share_state_dict()
        return {name: tensor.clone() for name, tensor in model.state_dict().items()}

    return on_parts(count, stage)[0]


def _staged_step(model, staged, loss_of, step):
    own = {name: parameter for name, parameter in model.named_parameters() if parameter not in staged.foreign}
    total, sums = sum(map(len, step)), {}

    def add(name, place, values):
        sums.setdefault(name, torch.zeros(own[name].numel()))[place] += values

    def add_gradients(weight):
        for name, parameter in own.items():
            gradient, parameter.grad = parameter.grad, None
            if gradient is not None:
                add(name, slice(None), gradient.flatten() * weight)

    def staged_model(*args):
        return staged.calls.call(lambda arguments: model(*arguments.values()), dict(enumerate(args)))

    staged_model.module = model
    for samples in step:
        staged.calls.begin_micro_batch(add_gradients)
        loss = _seeded(loss_of, staged_model, samples)
        loss.backward()
        staged.calls.end_micro_batch(loss.item(), len(samples), is_last=samples is step[-1])
    staged.calls.return_tied_gradients(add)
    for name, values in sums.items():
        own[name].grad = (values / total).view_as(own[name]).to(own[name].dtype)
