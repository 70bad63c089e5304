"""Dispatches the node's requests."""

import gc
import os
import threading

from .channel import Channel, Message
from .parts.training import PartTraining
from .runner import Runner
from .training import Training


class Session:
    def __init__(self, channel: Channel) -> None:
        self.source: str | None = None
        self._channel = channel

    def handle(self, request: Message) -> tuple[Message, bytes]:
        operation = request["type"]
        if operation == "open":
            return self._open(request), b""
        if operation == "predict":
            return self._runner.predict(request)
        if operation == "arguments":
            return {"arguments": self._runner.own_arguments()}, b""
        return getattr(self._training, operation)(request), b""

    def _open(self, settings: Message) -> Message:
        self.source = settings["source"]
        self._runner = runner = Runner(settings)
        if settings["mode"] == "infer":
            runner.model.to(runner.device)
            return {"notes": runner.notes, **({} if runner.data is None else {"data": runner.describe_data(training=False)})}
        if runner.initial is not None and "part" not in settings:
            runner.initial.materialize(runner.model)
        self._training = (PartTraining if "part" in settings else Training)(runner, settings, self._channel)
        description = self._training.describe(trial=settings["mode"] == "check")
        # The garbage collector would otherwise keep visiting the million objects of the imported libraries.
        gc.freeze()
        return {**description, "pid": os.getpid(), "pipes": self._serve_blocking_calls()}

    def _serve_blocking_calls(self) -> list[int]:
        """Serves a second channel, for calls that the trainer waits for synchronously. Returns the descriptors of the trainer's ends."""
        requests, replies = os.pipe(), os.pipe()
        threading.Thread(target=Channel(requests[0], replies[1]).serve, args=(self,), daemon=True).start()
        return [requests[1], replies[0]]
