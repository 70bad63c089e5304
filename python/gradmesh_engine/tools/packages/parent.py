"""Exchanges lines of JSON with the process that has started this one."""

import json
import os
import queue
import signal
import threading
from typing import Any


def tell(**fields: object) -> None:
    print("gradmesh", json.dumps(fields), flush=True)


class Parent:
    """Listens to standard input. When that closes, this process group is killed, and an installer with it.

    Attributes:
        is_needed: If it is false, this process goes on without its parent.
    """

    def __init__(self) -> None:
        self.is_needed = True
        self._answers: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        threading.Thread(target=self._listen, daemon=True).start()

    def ask(self, question: object) -> Any:
        tell(question=question)
        return json.loads(self._answers.get())

    def _listen(self) -> None:
        line = b""
        while chunk := os.read(0, 65536):
            line += chunk
            if line.endswith(b"\n"):
                self._answers.put(line)
                line = b""
        if self.is_needed:
            os.killpg(0, signal.SIGKILL)
