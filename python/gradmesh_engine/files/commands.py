"""Finds the paths in a program's command, and puts others in their places."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from typing import Literal

# What a command evidently does with a path. It may do anything with one that it only `names`.
Use = Literal["removes", "writes", "runs", "names"]

# Captures the part of a path that no shell changes: all of it, or its folder if a pattern follows.
_PATH = re.compile(r"""(?:^|(?<=[\s=<>"']))(?:([\w~./+@,-]*/[\w./+@,-]*)(?=$|[\s;&|)"'])|([\w~./+@,-]*/)(?=[\w.-]*[*?\[]))""")
# Matches a command up to one of the arguments of `rm`.
_REMOVING = re.compile(r"(?:^|[\s;&|(/])rm(?:dir)?\s[^;&|\n]*$")
# These match a command up to a path that it writes, up to one that it writes if no other follows, and up to a script that it runs.
_WRITING = re.compile(r"""(?:>\s*|\s(?:-[oOP]|--out[\w-]*)[\s=]+|\sof=|(?:^|[\s;&|(/])tee\s[^;&|\n]*)["']?$""")
_COPYING = re.compile(r"(?:^|[\s;&|(/])(?:cp|mv|ln|rsync)\s[^;&|\n]*$")
_RUNNING = re.compile(r"""(?:^|[\s;&|(/])(?:python[\d.]*|bash|sh|source|perl|node|Rscript)\s+(?:-\w+\s+)*["']?$""")
_END = re.compile(r"""["']?[ \t]*(?:$|[;&|)\n]|\d?>)""")
# A command may have thousands of arguments, so only this many before a path are searched.
_MAX_CONTEXT = 20
_PLAIN = re.compile(r"[\w./+@,-]*")


def with_paths(words: list[str], locate: Callable[[str, Use], str | None]) -> list[str]:
    """Returns a command's words, of which each may be a shell's command.

    Args:
        locate: Gets a path and what the command does with that, and returns the path to use instead, or None.
    """
    removes_all = len(words) > 1 and os.path.basename(words[0]) in ("rm", "rmdir")

    def replace(match: re.Match[str], use_of_word: Use) -> str:
        given = match[0]
        before, after = match.string[: match.start()], match.string[match.end() :]
        use = use_of_word if removes_all or given == match.string else _use_between(before, after)
        own = locate(os.path.expanduser(given), use) if given.strip(os.sep) else None
        # A shell would split such a path.
        if own is None or not _PLAIN.fullmatch(own):
            return given
        return os.path.join(own, "") if given.endswith(os.sep) else own

    def replace_in(word: str, index: int) -> str:
        use = (
            "removes"
            if removes_all
            else _use_between(" ".join([*words[max(index - _MAX_CONTEXT, 0) : index], ""]), "".join(words[index + 1 : index + 2]))
        )
        # Only `rm` itself gets links, and not a program that has such an argument.
        use = "names" if use == "removes" and not removes_all else use
        # Only an argument of its own can be a path with spaces, or one without a folder.
        is_path = index > 0 and not word.startswith("-") and (removes_all or (os.sep in word and os.path.lexists(word)))
        return (locate(word, use) or word) if is_path else _PATH.sub(lambda match: replace(match, use), word)

    return [word if index == 0 and len(words) > 1 else replace_in(word, index) for index, word in enumerate(words)]


def _use_between(before: str, after: str) -> Use:
    if _REMOVING.search(before):
        return "removes"
    if _WRITING.search(before) or (_COPYING.search(before) and _END.match(after)):
        return "writes"
    return "runs" if _RUNNING.search(before) else "names"
