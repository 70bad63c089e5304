"""The requests of the trainer, which a script answers from inside its loops and therefore long after it has received them."""

import json
import multiprocessing
import os
import signal
import sys
import tempfile
from typing import Any, NoReturn

from ...errors import UndonePass
from ...node.channel import Channel
from ...node.protocol import Join, Message, Place, Reply, Request, Start, parse_request
from ...node.replies import Agree

# Names the descriptor of the file in which a process passes its requests on to the one that replaces it.
RESTART_VARIABLE = "GRADMESH_RESTARTED_SCRIPT"


class Requests:
    """Holds the request that has not been answered yet.

    Args:
        received: The request `open`. After a restart, `start`, any latest `join` and the request to be answered follow it.
    """

    def __init__(self, channel: Channel, received: list[Message]) -> None:
        self.channel = channel
        self.opening, *self._replayed = map(parse_request, received)
        self.opening.message.setdefault("cwd", os.getcwd())
        self._received = received
        # Whether the script has neither taken nor answered a request.
        self.is_untouched = True
        self.is_restarted = bool(self._replayed)
        self._start: Start | None = None
        # For a part of a model: the latest request `join`.
        self.joined: Join | None = None
        self.pending: Request | None = None if self.is_restarted else self.opening

    def next(self) -> Request:
        """Returns the pending request, and waits for one if there is none."""
        self.is_untouched = False
        if self.pending is None:
            self.pending = self._replayed.pop(0) if self._replayed else parse_request(self.channel.receive_request())
        if isinstance(self.pending, Start):
            self._start = self.pending
        if isinstance(self.pending, Join):
            self.joined = self.pending
        return self.pending

    def reply(self, result: Reply, payload: bytes = b"") -> None:
        request, self.pending = self.next(), None
        # The process before the restart has answered all replayed requests but the last.
        if not self._replayed:
            self.channel.reply(request.message, result, payload)

    def agree(self, name: str, value: Any) -> tuple[Any, bool]:
        """Like `Trainer.agree`, but a name holds for all stages."""
        answer = self.channel.ask("agree", Agree(name=name, value=value))
        return answer["value"], answer["isFirst"]

    def reopen(self) -> None:
        """Makes the pending request `open` the one with which the script restarts."""
        self.next().message["cwd"] = self.opening.message["cwd"]
        self.opening, self._start = self.next(), None

    def fail(self, error: BaseException, undone: UndonePass | None = None) -> None:
        self.channel.fail(self.next().message, error, self.opening.message["source"], undone)
        self.pending = None

    def fail_forever(self, error: BaseException) -> NoReturn:
        """Answers this and all later requests with the error, because the script cannot continue."""
        if self._replayed:
            self.pending, self._replayed = self._replayed[-1], []
        while True:
            self.fail(error)

    def restart_script(self, state: Place | None, shared_parameters: Place | None = None) -> NoReturn:
        """Replaces this process with one that runs the script from the top, loads the arenas and answers the pending request.

        Args:
            state: Where the `optimizer` arena is now.
            shared_parameters: Where the `parameters` arena is now, if the script shares its state.
        """
        earlier = [request.message | {"optimizer": state} for request in (self._start, self.joined) if request is not None]
        pending = self.next().message | {"stale": ["parameters", "optimizer"], "optimizer": state, "sharedParameters": shared_parameters}
        self._replace_process([*earlier, pending])

    def start_again(self) -> NoReturn:
        """Replaces a process that `is_untouched` with one that gets the same requests."""
        self._replace_process(self._received[1:])

    def _replace_process(self, requests: list[Message]) -> NoReturn:
        settings = self.opening.message
        os.chdir(settings["cwd"])
        # In a private folder, a file next to the project would count as one that the script has written.
        with tempfile.TemporaryFile("w", dir=os.path.dirname(settings.get("journal") or settings["source"])) as file:
            json.dump([settings, *requests], file)
            descriptor = os.dup(file.fileno())
        os.set_inheritable(descriptor, True)
        sys.stdout.flush()
        _end_workers()
        self.channel.keep_across_exec()
        os.execve(sys.executable, sys.orig_argv, {**os.environ, RESTART_VARIABLE: str(descriptor)})


def _end_workers() -> None:
    """A loader's workers would not notice `execve`, which keeps their parent's id, and a forked one holds on to the GPU's memory."""
    # PyTorch's handler raises an error when a worker is killed.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    workers = multiprocessing.active_children()
    for worker in workers:
        worker.kill()
    for worker in workers:
        worker.join(timeout=1)


def requests_before_restart() -> list[Message]:
    descriptor = os.environ.pop(RESTART_VARIABLE, None)
    if descriptor is None:
        return []
    with open(int(descriptor), "rb") as file:
        file.seek(0)
        received: list[Message] = json.load(file)
    return received
