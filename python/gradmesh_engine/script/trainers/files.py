"""Keeps a script's files in step with those of the job's main trainer. training/trainer/script/files.ts is the other side."""

import contextlib
import os
from pathlib import Path
from typing import Any

from ...errors import IneligibleNodeError, UsageError, logger
from ...files.held import HeldFiles
from ...files.overlay import PREPARED_BYTES
from ...files.pace import Pace
from ...files.siblings import sharing_new_files
from ...files.start_up import MadePaths
from ...files.writes import Writes
from ...node.replies import FilesAction, FilesCall, SaveFiles
from ...node.settings import Settings
from ...waits import saving
from ..code.releases import submitted_releases
from .requests import Requests

# A warning names no more unsaved files than this.
_MAX_UNSAVED = 40
# A script may write a new file outside its project in every step, and the first ones show the folders.
_MAX_OUTSIDE_REPORTS = 20
_OF_PROGRAMS = "the files of the programs that the script starts"


class ScriptFiles:
    """The files of a script whose trainer keeps none. `WatchedFiles` has the behavior. All calls need a trainer that waits for a reply."""

    def __init__(self, settings: Settings) -> None:
        self._part = 0 if settings.part is None else settings.part["index"]
        self.output_dir = settings.output_dir or os.path.join(settings.scratch, f"output-{self._part}")

    def preparing(self) -> contextlib.AbstractContextManager[None]:
        """Returns a block whose new files the trainers of a machine share."""
        return contextlib.nullcontext()

    def check_start(self, has_failed: bool = False) -> None:
        """Starts the script again if it has lacked files on its way to its epochs, or has failed there because of the job's."""

    def submitted_releases(self) -> dict[str, str]:
        """Returns the versions of the packages on the user's machine, unless this is that machine or the job has chosen its own."""
        return {}

    def skip_stage(self, number: int) -> None:
        """Gives the script the files of a stage that the job has finished."""

    def reach_steps(self, step: int, is_first: bool) -> None:
        """Ends the script's start-up. With `is_first`, what it has written becomes the job's."""

    def before_code(self, step: int, is_main: bool, ends_stage: bool) -> None:
        """Prepares the files for the code that a request lets the script run."""

    def before_collective(self, step: int) -> None:
        """Saves new files, because a script may use a sum over the trainers to wait for the main one's save."""

    def after_step(self, step: int) -> None:
        """Saves what the main trainer has written, if that is due."""

    def save(self, step: int, waits: bool = False) -> None:
        """Saves the main trainer's files. With `waits`, it returns when the other trainers have them, however large they are."""

    def disown(self) -> None:
        """Keeps the script's further writes outside its project private."""


class WatchedFiles(ScriptFiles):
    def __init__(self, requests: Requests, settings: Settings, journal: str) -> None:
        super().__init__(settings)
        self._requests = requests
        self._stage = settings.stage
        self._is_asynchronous = settings.volatile
        self._made = MadePaths(os.path.realpath(settings.source))
        self._writes = Writes(journal, [settings.source, self.output_dir], settings.script_args, self._made)
        self._held = HeldFiles(self._writes.journal, lambda path: path.startswith(self._writes.folders))
        self._pace = Pace(self._writes)
        self._unsaved: set[str] = set()
        self._outside_reports = 0
        self._is_checked = self._is_refused = False
        # Whether the script is running code that another trainer has run for the job, and whether it has reached its loop over steps.
        self._is_replaying = True
        self._has_reached_steps = False
        # Whether its files are the job's, and whether they were after the previous step.
        self._leads = self._led = False
        self._is_split = settings.part is not None
        start = self._call("start") or {"role": "trial", "submittedMs": 0}
        self._is_away = start.get("isAway", False)
        self._left_behind = self._writes.earlier.left_behind
        if self._is_away:
            self._left_behind.follow()
            self._left_behind.compare_from(start["submittedMs"] / 1000)
        self._writes.install()
        self._overlay = self._writes.make_overlay(start["submittedMs"] / 1000, is_trial=start["role"] == "trial")
        self._is_owner = start["role"] == "owner"
        self._resumes = start.get("resumes", False)
        if not self._is_owner or self._resumes:
            self._overlay.open()

    def preparing(self) -> contextlib.AbstractContextManager[None]:
        return sharing_new_files(self._writes.journal)

    def check_start(self, has_failed: bool = False) -> None:
        if self._is_refused or not self._requests.is_untouched or (self._is_checked and not has_failed):
            return
        self._is_checked = True
        self._left_behind.report_needs()
        reason = self._call("checkFailure" if has_failed else "check")
        if isinstance(reason, dict):
            # The error is no failure of the script, which a second start could cure.
            self._is_refused = True
            raise IneligibleNodeError(reason["refusal"])
        if reason is None and has_failed and self._keeps_files_for_second_start():
            reason = "it has failed after it made files outside the project, which native code could not see"
        if reason is not None:
            logger.info(f"restarting the script, because {reason}")
            self._requests.start_again()
        self._writes.earlier.end_start()

    def submitted_releases(self) -> dict[str, str]:
        inputs = Path(self._writes.journal.job_folder, "model")
        if not self._is_away or (inputs / "requirements.safetensors").exists() or not (inputs / "packages.json").exists():
            return {}
        return submitted_releases(str(inputs / "packages.json"))

    def skip_stage(self, number: int) -> None:
        self.check_start()
        self._call("follow")
        self._made.stage = number + 1

    def reach_steps(self, step: int, is_first: bool) -> None:
        # The objects of open files cannot be found once the garbage collector has frozen them.
        self._held.flush()
        self._has_reached_steps = True
        self._made.stage = None
        if is_first and self._part == 0 and self._call("publish", step):
            self._is_replaying = False
            self._leads = True
            if step > 0:
                # The logs have got the rows of the run that the job resumes.
                self._held.move_to_ends()
            self._own_outside(is_first=self._stage == 1 or self._is_owner)
            self._writes.outside.begin_steps(step)

    def before_code(self, step: int, is_main: bool, ends_stage: bool) -> None:
        self._left_behind.counts = is_main
        if self._is_replaying and ends_stage and not self._has_reached_steps:
            # A run that is resumed after its last step has no loop over steps, so its start-up ends here.
            self.reach_steps(step, is_first=is_main)
        if self._is_replaying:
            self._call("follow", step)
            if not (self._has_reached_steps or ends_stage):
                return
            self._is_replaying = False
            self._is_owner = False
            self._overlay.settle()
            if not self._overlay.is_trial:
                self._overlay.keep_prepared()
            # The parts of a split model may write one result together.
            if self._is_split:
                self._own_outside()
            self._writes.forget()
        # Of a split model, only the first part's files count.
        leads = is_main and self._part == 0
        if leads and not self._leads:
            if reply := self._call("lead", step):
                raise (IneligibleNodeError if reply.get("staysOut") else UsageError)(reply["refusal"])
            if self._is_away:
                self._left_behind.follow(is_main=True)
            self._own_outside()
            self._writes.forget()
            self._writes.outside.begin_steps(step)
            self._outside_reports = 0
            self._unsaved = set()
        if not self._leads:
            self._held.move_to_ends()
        if not leads and not self._is_split:
            self._overlay.open(is_starting=False)
        self._leads = leads
        if ends_stage:
            self._leave_stage(is_main)

    def before_collective(self, step: int) -> None:
        if self._leads:
            self._pace.within_step(lambda: self._ask_to_save(SaveFiles(beforeSumOf=step)))

    def after_step(self, step: int) -> None:
        self._left_behind.stop_if_refused()
        led, self._led = self._led, self._leads
        written = self._writes.paths | self._writes.appended
        if written or self._held:
            written |= self._held.flush()
        if self._leads:
            self._overlay.flush()
            self._writes.outside.logs.after_step(step)
        if self._outside_reports < _MAX_OUTSIDE_REPORTS and self._writes.outside.take_news():
            self._outside_reports += 1
            self._call("outside")
        if not self._leads:
            self._writes.clear()
            # In a synchronous job, the files were saved before the vote.
            if led and self._is_asynchronous:
                self._call("yield")
            return
        if self._writes.has_started_program:
            written.add(_OF_PROGRAMS)
        is_saved = self._pace.after_step(lambda: self.save(step))
        news = written - self._unsaved
        if news and not is_saved and len(self._unsaved) < _MAX_UNSAVED:
            self._unsaved |= news
            self._requests.channel.notify("unsaved", sorted(news)[:_MAX_UNSAVED])

    def save(self, step: int, waits: bool = False) -> None:
        if self._leads:
            self._unsaved = set()
            self._ask_to_save(SaveFiles(step=step, waits=waits))

    def disown(self) -> None:
        self._overlay.open(is_starting=False)

    def _own_outside(self, is_first: bool = False) -> None:
        """Lets the script write outside its project from now on."""
        if not self._overlay.is_open or self._overlay.is_trial:
            return
        lost = self._overlay.close(is_first, self._resumes)
        if lost:
            raise UsageError(
                f"the script keeps {lost[0]} open for updates, and this trainer cannot continue the previous main trainer's file; "
                "close it after each write, or keep it inside the project"
            )

    def _keeps_files_for_second_start(self) -> bool:
        marker = Path(self._writes.journal.folder, "second-start")
        if marker.exists() or not self._overlay.keep_prepared(PREPARED_BYTES if self._overlay.is_trial else 0):
            return False
        marker.touch()
        return True

    def _leave_stage(self, is_main: bool) -> None:
        """The code after the epochs may be the start-up of another stage."""
        self._stage += 1
        self._made.stage = self._stage
        self._has_reached_steps = False
        if not is_main:
            self._is_replaying = True
            self._call("nextStage")

    def _ask_to_save(self, call: SaveFiles) -> None:
        with saving.running():
            self._requests.channel.ask("saveFiles", call)

    def _call(self, action: FilesAction, step: int = 0) -> Any:
        self._held.flush()
        answer = self._requests.channel.ask("files", FilesCall(action=action, stage=self._stage, step=step, made=self._made.by_call()))
        if action == "follow":
            self._held.move_to_ends()
        return answer
