"""Finds the paths in a program's command, and puts others in their places."""

from __future__ import annotations

import os
import re
from collections.abc import Callable

# Captures the part of a path that no shell changes: all of it, or its folder if a pattern follows.
_PATH = re.compile(r"""(?:^|(?<=[\s=<>"']))(?:([\w~./+@,-]*/[\w./+@,-]*)(?=$|[\s;&|)"'])|([\w~./+@,-]*/)(?=[\w.-]*[*?\[]))""")
# Matches a command up to one of the arguments of `rm`.
_REMOVING = re.compile(r"(?:^|[\s;&|(/])rm(?:dir)?\s[^;&|\n]*$")
_PLAIN = re.compile(r"[\w./+@,-]*")


def with_paths(words: list[str], locate: Callable[[str, bool], str | None]) -> list[str]:
    """Returns a command's words, of which each may be a shell's command.

    Args:
        locate: Gets a path and whether the command removes that, and returns the path to use instead, or None.
    """
    removes_all = len(words) > 1 and os.path.basename(words[0]) in ("rm", "rmdir")

    def replace(match: re.Match[str]) -> str:
        given = match[0]
        removes = removes_all or _REMOVING.search(match.string, 0, match.start()) is not None
        own = locate(os.path.expanduser(given), removes) if given.strip(os.sep) else None
        # A shell would split such a path.
        if own is None or not _PLAIN.fullmatch(own):
            return given
        return os.path.join(own, "") if given.endswith(os.sep) else own

    def replace_in(word: str, is_argument: bool) -> str:
        # Only an argument of its own can be a path with spaces, or one without a folder.
        is_path = is_argument and not word.startswith("-") and (removes_all or (os.sep in word and os.path.lexists(word)))
        return (locate(word, removes_all) or word) if is_path else _PATH.sub(replace, word)

    return [word if index == 0 and len(words) > 1 else replace_in(word, index > 0) for index, word in enumerate(words)]
