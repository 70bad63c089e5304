"""Starts the link, which is the `mesh` process that holds the script's job, and exchanges lines of JSON with it.

training/spread/link/messages.ts declares the messages. This module does not import PyTorch, so that trainers can start meanwhile.
"""

import contextlib
import json
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from ..sockets import Listener
from .ending import Ending

# The link writes every two seconds. It is taken for frozen after this long.
_SILENCE_SECONDS = 15.0
_FAREWELL_SECONDS = 3.0
_PLAN_SECONDS = 0.02


class Plan(NamedTuple):
    """What the link wants for one kind of call."""

    # Whether it is heavy enough to be checked and measured on trainers.
    is_wanted: bool = False
    # The shares of the rows by trainer, with "" for the script.
    shares: dict[str, float] | None = None


class Link:
    """
    Args:
        command: Runs `mesh python --link` with the user's flags.
        show: Shows the user one of our lines.
    """

    def __init__(self, command: Sequence[str], show: Callable[[str], None]) -> None:
        self._show = show
        self.listener = Listener()
        self.plans: dict[int, Plan] = {}
        # It is notified of each message and each trainer.
        self.changed = threading.Condition()
        self.is_submitted = False
        # Whether no trainers will come, and the error if the flags cannot be met.
        self.is_alone = False
        self.error: str | None = None
        # Whether a trainer that `--trainers` asks for cannot be reached.
        self.is_wait_over = False
        self.has_ended = False
        # The time that the script has spent in gradmesh's calls so far, with their forward passes and the trials that they have awaited.
        self.own_seconds = 0.0
        # That of the operators outside of these calls which have run where their rows are.
        self.row_seconds = 0.0
        self._heard_at: float | None = None
        self._socket, other = socket.socketpair()
        self._socket.settimeout(None)
        with other:
            # The link is not the script's child, and is out of reach of the terminal's signals. It ends when its socket closes.
            end = other.fileno()
            shell = ["/bin/sh", "-c", 'exec 3<&0; "$@" <&3 3<&- &', "sh", *command]
            subprocess.run(shell, stdin=end, stdout=end, stderr=end, start_new_session=True, check=True)
        self.send({"type": "start", "socket": self.listener.name, "python": "{}.{}".format(*sys.version_info)})
        threading.Thread(target=self._read_all, name="gradmesh link", daemon=True).start()

    def say(self, line: str) -> None:
        """Shows the user a line, and adds it to the job's log."""
        self._show(line)
        self.send({"type": "said", "text": line})

    def is_lost(self) -> bool:
        return self.has_ended or (self._heard_at is not None and time.monotonic() - self._heard_at > _SILENCE_SECONDS)

    def send(self, message: dict[str, Any]) -> None:
        """Drops the message if the link has ended or does not read."""
        with contextlib.suppress(OSError):
            self._socket.send(f"{json.dumps(message)}\n".encode(), socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

    def ask_for_plan(self, message: dict[str, Any]) -> None:
        """Sends a report about a site, and waits a moment for the plan that may follow from it."""
        with self.changed:
            before = self.plans.get(message["site"])
            self.send(message)
            self.changed.wait_for(lambda: self.plans.get(message["site"]) is not before, _PLAN_SECONDS)

    def first_plan(self, site: int) -> Plan:
        """Waits a moment for the answer to a site's first report."""
        with self.changed:
            self.changed.wait_for(lambda: site in self.plans, _PLAN_SECONDS)
            return self.plans.get(site, Plan())

    def wait_until(self, is_done: Callable[[], bool], seconds: float = float("inf")) -> None:
        """Also returns once no trainers will come."""
        deadline = time.monotonic() + seconds
        with self.changed:
            while not (is_done() or self.is_alone or self.is_lost() or time.monotonic() > deadline):
                self.changed.wait(1)

    def end(self, ending: Ending) -> None:
        """Ends the job, and waits for the last line."""
        self.send({"type": "end", **ending._asdict()})
        if self._heard_at is not None:
            with self.changed:
                self.changed.wait_for(lambda: self.has_ended, _FAREWELL_SECONDS)
        elif "torch" in sys.modules:
            self._show("the script ended before its job began, so it ran alone")
        self.has_ended = True
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self.forget()

    def forget(self) -> None:
        """Closes this process's descriptors. A forked process must, or the link would not notice the script's death."""
        self.listener.close()
        with contextlib.suppress(OSError):
            os.close(self._socket.detach())

    def _read_all(self) -> None:
        with contextlib.suppress(OSError):
            pending = b""
            while not self.has_ended and (data := self._socket.recv(2**16)):
                *lines, pending = (pending + data).split(b"\n")
                with self.changed:
                    for line in lines:
                        self._take(line.decode(errors="replace"))
                    self.changed.notify_all()
        with self.changed:
            if not self.has_ended and self.error is None:
                self._show("the process that reaches the mesh has ended, so the script goes on alone")
            self.has_ended = True
            self.changed.notify_all()

    def _take(self, line: str) -> None:
        if not line.startswith('{"type":'):
            # It is a warning or an error of the command itself.
            return self._show(line)
        message = json.loads(line)
        self._heard_at = time.monotonic()
        if message["type"] == "say":
            self._show(message["text"])
        elif message["type"] == "plan":
            self.plans[message["site"]] = Plan(message["isWanted"], message.get("shares"))
        elif message["type"] == "state":
            self.is_submitted, self.is_alone, self.error = message["isSubmitted"], message["isAlone"], message.get("error")
            self.is_wait_over = message.get("isWaitOver", False)
        elif message["type"] == "bye":
            self.has_ended = True
        return None
