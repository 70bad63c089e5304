"""Has the trainer save the files that a script writes. actors/training/script/files.ts is the other side."""

import os

from ..files.pace import Pace
from ..files.writes import Writes
from ..node.channel import Channel
from ..node.replies import SaveFiles
from ..node.settings import Settings
from ..waits import saving


class ScriptFiles:
    """Watches what the script writes from now on. It does nothing unless the trainer has named a journal."""

    def __init__(self, channel: Channel, settings: Settings) -> None:
        self._channel = channel
        self._pace: Pace | None = None
        self._was_main = False
        part = 0 if settings.part is None else settings.part["index"]
        self.output_dir = settings.output_dir or os.path.join(settings.scratch, f"output-{part}")
        # Of a split model, only the first part's files count.
        self._is_first_part = part == 0
        if settings.journal is not None:
            self._writes = Writes(settings.journal, [settings.source, self.output_dir], settings.script_args, unites_runs=True)
            self._writes.install()
            self._pace = Pace(self._writes)

    def after_step(self, is_main: bool) -> None:
        """Saves what the main trainer has written, if that is due. The trainer must be waiting for a reply."""
        was_main, self._was_main = self._was_main, is_main
        if self._pace is None:
            return
        self._writes.end_preamble()
        if not self._is_first_part:
            return
        if is_main:
            self._pace.after_step(self._save)
        elif was_main:
            self._save()

    def save_and_wait(self) -> None:
        """Returns when the other trainers have all that the script has written, however large it is."""
        if self._pace is not None and self._is_first_part:
            self._channel.ask("saveFiles", SaveFiles(waits=True))

    def _save(self) -> None:
        with saving.running():
            self._channel.ask("saveFiles", SaveFiles())
