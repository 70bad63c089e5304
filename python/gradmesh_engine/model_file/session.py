"""Dispatches the node's requests."""

import contextlib
import gc
import os

from ..node.channel import Channel, Message
from ..node.protocol import Arguments, Open, Predict, parse_request
from ..parts.sizes import LargeModuleError, limiting_parameters
from ..parts.streaming import stream_for_inference
from .runner import Runner
from .split_checking import SplitCheck
from .training import Training


class Session:
    def __init__(self, channel: Channel) -> None:
        self.source: str | None = None
        self._channel = channel

    def handle(self, message: Message) -> tuple[Message, bytes]:
        request = parse_request(message)
        if isinstance(request, Open):
            return self._open(message), b""
        if isinstance(request, Predict):
            return self._runner.predict(message)
        if isinstance(request, Arguments):
            return {"arguments": self._runner.own_arguments()}, b""
        # `Training` has a method with the name of each other request.
        return getattr(self._training, message["type"])(request), b""

    def _open(self, settings: Message) -> Message:
        self.source = settings["source"]
        limit = settings.get("plan", {}).get("maxParameters")
        try:
            with contextlib.nullcontext() if limit is None else limiting_parameters(limit):
                self._runner = runner = Runner(settings)
        except LargeModuleError:
            return {"isLarge": True}
        if settings["mode"] == "infer":
            if runner.initial is not None:
                self._streaming = stream_for_inference(runner.model, runner.initial, runner.device, settings)
            runner.model.to(runner.device)
            return {"notes": runner.notes, **({} if runner.data is None else {"data": runner.describe_data(training=False)})}
        self._training = _training_class(settings)(runner, settings, self._channel)
        description = self._training.describe(trial=settings["mode"] == "check")
        # The garbage collector would otherwise keep visiting the million objects of the imported libraries.
        gc.freeze()
        return {**description, "pid": os.getpid(), "pipes": Channel.serve_in_thread(self)}


def _training_class(settings: Message) -> type[Training]:
    if "split" not in settings:
        return Training
    if "part" not in settings:
        return SplitCheck
    # Each of these modules takes a second to import.
    if settings["part"]["split"] == "pipeline":
        from .stages import PipelineTraining

        return PipelineTraining
    from .sharded import ShardedTraining

    return ShardedTraining
