"""Chooses the words of a message for its reader. The author of an unchanged script has written no `attach()` and no inner loop."""

_is_unchanged = False


def address_unchanged_script() -> None:
    """Call it when a framework has been adapted for a script that does not import gradmesh."""
    global _is_unchanged
    _is_unchanged = True


def worded(attached: str, unchanged: str) -> str:
    return unchanged if _is_unchanged else attached


def inner_loop() -> str:
    """Returns the name of the code that computes a batch's loss."""
    return worded("the inner loop", "the training step")
