"""Does what Python does when a script has ended, because a trainer's process never exits by itself."""

import contextlib
import subprocess
import threading
import time

from ...compat.interpreter import join_threads, run_exit_handlers
from ...errors import logger

_NOTICE_SECONDS = 10
# Python leaves a script's programs running, but a job's processes end with it.
_PROGRAMS_SECONDS = 30


def end_script() -> None:
    notice = threading.Timer(_NOTICE_SECONDS, _name_threads)
    notice.daemon = True
    notice.start()
    join_threads()
    notice.cancel()
    _wait_for(run_exit_handlers())


def _name_threads() -> None:
    names = [thread.name for thread in threading.enumerate() if not thread.daemon and thread is not threading.main_thread()]
    logger.info(f"the script has ended, and the job waits for its threads: {', '.join(names)}")


def _wait_for(programs: list[subprocess.Popen[bytes]]) -> None:
    deadline = time.monotonic() + _PROGRAMS_SECONDS
    for program in programs:
        try:
            # The end of a Python process would close this pipe too.
            with contextlib.suppress(OSError):
                if program.stdin is not None:
                    program.stdin.close()
            program.wait(max(0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            logger.warning(f"the program {program.args!r:.200} is still running and ends with the job, so its files may be incomplete")
