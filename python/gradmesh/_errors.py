"""The package's exceptions. Those that come from the server keep its message."""

from collections.abc import Mapping
from typing import Any


class GradmeshError(Exception):
    """The base class of all errors. `name` is the server's name for the error, which may be more specific than the class."""

    index: int | None = None
    """The position of the input of a map that has failed with this error."""

    def __init__(self, message: str, name: str | None = None) -> None:
        super().__init__(message)
        self.name = name or type(self).__name__


class InvalidParametersError(GradmeshError, ValueError):
    """An option, a model or the data is invalid."""


class NotFoundError(GradmeshError):
    """A job, a file, a node or the `mesh` command does not exist."""


class AuthenticationError(GradmeshError):
    """The server refused the token, the host name or the certificate, or the token's role does not permit the call."""


class TooLargeError(GradmeshError):
    """A request or an upload exceeds a limit."""


class OverloadedError(GradmeshError):
    """The node is too busy. The call may be repeated later."""


class UnreachableError(GradmeshError, ConnectionError):
    """The server or its node cannot be reached."""


class ActorError(GradmeshError):
    """The code of an actor has thrown an exception."""


class DeadlineError(GradmeshError):
    """A call of an actor has not finished in time."""


class OutcomeUnknownError(GradmeshError):
    """A node or a process was lost during a call, which may have been executed."""


class JobError(GradmeshError):
    """A job started, but it failed or was stopped. `job` is its id."""

    def __init__(self, message: str, name: str | None = None, job: str = "") -> None:
        super().__init__(message, name)
        self.job = job


class GradmeshWarning(UserWarning):
    """A warning from the server, for example about skipped samples."""


_BY_NAME: dict[str, type[GradmeshError]] = {
    "AdmissionError": AuthenticationError,
    "InvalidParametersError": InvalidParametersError,
    "MalformedError": InvalidParametersError,
    "NotFoundError": NotFoundError,
    "OverloadedError": OverloadedError,
    "TooLargeError": TooLargeError,
    "UnreachableError": UnreachableError,
}
# A job that fails with one of these raises JobError.
_OF_CALLS = {error.__name__: error for error in (ActorError, DeadlineError, OutcomeUnknownError)}


def error_from(error: Mapping[str, Any], status: int | None = None, job: str | None = None) -> GradmeshError:
    """Converts the server's error object, given the HTTP status or the job that it arrived with."""
    name, message = str(error["name"]), str(error["message"])
    if status in (401, 403):
        return AuthenticationError(message, name)
    if job is not None and name not in _BY_NAME:
        return JobError(message, name, job)
    return (_BY_NAME | _OF_CALLS).get(name, GradmeshError)(message, name)
