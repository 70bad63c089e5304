"""Dispatches the node's requests."""

import contextlib
import gc

from ..node.channel import Channel, Message
from ..node.protocol import Arguments, Open, Predict, Reply, from_message, parse_request
from ..node.replies import ArgumentsReply, InferenceDescription, ModuleDescription, TooLarge
from ..node.settings import Settings
from ..parts.sizes import LargeModuleError, limiting_parameters
from ..parts.streaming import stream_for_inference
from .runner import Runner
from .split_checking import SplitCheck
from .training import Training


class Session:
    def __init__(self, channel: Channel) -> None:
        self.source: str | None = None
        self._channel = channel

    def handle(self, message: Message) -> tuple[Reply, bytes]:
        request = parse_request(message)
        if isinstance(request, Open):
            return self._open(from_message(Settings, message)), b""
        if isinstance(request, Predict):
            return self._runner.predict(request)
        if isinstance(request, Arguments):
            return ArgumentsReply(arguments=self._runner.own_arguments()), b""
        # `Training` has a method with the name of each other request.
        return getattr(self._training, message["type"])(request), b""

    def _open(self, settings: Settings) -> ModuleDescription | TooLarge | InferenceDescription:
        self.source = settings.source
        limit = settings.plan.get("maxParameters")
        try:
            with contextlib.nullcontext() if limit is None else limiting_parameters(limit):
                self._runner = runner = Runner(settings)
        except LargeModuleError:
            return {"isLarge": True}
        if settings.mode == "infer":
            if runner.initial is not None:
                self._streaming = stream_for_inference(runner.model, runner.initial, runner.device, settings)
            runner.model.to(runner.device)
            return InferenceDescription() if runner.data is None else InferenceDescription(data=runner.describe_data(training=False))
        self._training = _training_class(settings)(runner, settings, self._channel)
        description = self._training.describe(trial=settings.mode == "check")
        # The garbage collector would otherwise keep visiting the million objects of the imported libraries.
        gc.freeze()
        description["pipes"] = Channel.serve_in_thread(self)
        return description


def _training_class(settings: Settings) -> type[Training]:
    if settings.split is None:
        return Training
    if settings.part is None:
        return SplitCheck
    # Each of these modules takes a second to import.
    if settings.part["split"] == "pipeline":
        from .stages import PipelineTraining

        return PipelineTraining
    from .sharded import ShardedTraining

    return ShardedTraining
