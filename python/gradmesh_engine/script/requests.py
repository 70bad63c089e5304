"""The requests of the trainer, which a script answers from inside its loops and therefore long after it has received them."""

import json
import os
import sys
import tempfile
from collections.abc import Callable
from typing import NoReturn

from ..channel import Channel, Message

# Names the descriptor of the file in which a process passes its requests on to the one that replaces it.
RESTART_VARIABLE = "GRADMESH_RESTARTED_SCRIPT"


class Requests:
    def __init__(self, channel: Channel, received: list[Message]) -> None:
        """`received` is the request `open`. After a restart, `start`, any latest `join` and the request to be answered follow it."""
        self.channel = channel
        self.settings, *self._replayed = received
        self._start: Message = {}
        # For a part of a model: the latest request `join`.
        self.joined: Message = {}
        # The request that has not been answered yet, or an empty one.
        self.pending: Message = {} if self._replayed else self.settings

    def next(self) -> Message:
        if not self.pending:
            self.pending = self._replayed.pop(0) if self._replayed else self.channel.receive_request()
        if self.pending["type"] == "start":
            self._start = self.pending
        if self.pending["type"] == "join":
            self.joined = self.pending
        return self.pending

    def reply(self, result: Message) -> None:
        request, self.pending = self.pending, {}
        # The process before the restart has answered all replayed requests but the last.
        if not self._replayed:
            self.channel.reply(request, result)

    def fail(self, error: BaseException) -> None:
        self.channel.fail(self.next(), error, self.settings["source"])
        self.pending = {}

    def opened(self, describe: Callable[[], Message]) -> None:
        if self.pending is self.settings:
            self.reply(describe())

    def fail_forever(self, error: BaseException) -> NoReturn:
        """Answers this and all later requests with the error, because the script cannot continue."""
        if self._replayed:
            self.pending, self._replayed = self._replayed[-1], []
        while True:
            self.fail(error)

    def restart_script(self) -> NoReturn:
        """Replaces this process with one that runs the script from the top, loads the arenas and answers the pending request."""
        received = [self.settings, self._start, *filter(None, [self.joined]), {**self.pending, "stale": ["parameters", "optimizer"]}]
        with tempfile.TemporaryFile("w", dir=os.path.dirname(self.settings["source"])) as file:
            json.dump(received, file)
            descriptor = os.dup(file.fileno())
        os.set_inheritable(descriptor, True)
        sys.stdout.flush()
        self.channel.keep_across_exec()
        os.chdir(self.settings["cwd"])
        os.execve(sys.executable, sys.orig_argv, {**os.environ, RESTART_VARIABLE: str(descriptor)})


def requests_before_restart() -> list[Message]:
    descriptor = os.environ.pop(RESTART_VARIABLE, None)
    if descriptor is None:
        return []
    with open(int(descriptor), "rb") as file:
        file.seek(0)
        received: list[Message] = json.load(file)
    return received
