"""The reasons for which a call is computed whole."""


class Doubt(BaseException):
    """Ends the attempt to divide a call. Its text is a clause that says why. A model's own `except Exception` does not catch it.

    Args:
        may_pass: Whether the next call may well be different, as it is once `forward` has filled a cache.
    """

    def __init__(self, reason: str, may_pass: bool = False) -> None:
        super().__init__(reason)
        self.may_pass = may_pass


def describe_error(error: BaseException) -> str:
    first_line = str(error).strip().partition("\n")[0][:200]
    return f"{type(error).__name__}: {first_line}" if first_line else type(error).__name__


def is_out_of_memory(error: BaseException) -> bool:
    """PyTorch has a class only for a GPU's error."""
    return isinstance(error, MemoryError) or any(words in str(error) for words in ("out of memory", "can't allocate memory"))
