"""The requests of the HTTP API. They use `http.client`, so that neither a proxy variable nor a redirect can send the token elsewhere."""

import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from typing import IO, Any
from urllib.parse import urlsplit

from ._errors import GradmeshError, InvalidParametersError, UnreachableError, error_from

Record = dict[str, Any]

_CONNECT_TIMEOUT_S = 10
_RESPONSE_TIMEOUT_S = 120
_CHUNK_BYTES = 2**20
# A download is given up after this many attempts in a row that bring no data.
_RESUME_ATTEMPTS = 4
_RESUME_DELAY_S = 0.25
# A client asks for the end record with this header, and a server promises it.
_END_RECORD_HEADER = "Gradmesh-End-Record"


class Http:
    """Sends requests to one server. Each request has its own connection, so threads may share an instance."""

    def __init__(self, url: str, token: str) -> None:
        try:
            parts = urlsplit(url)
            host, port = parts.hostname, parts.port
        except ValueError as error:
            raise InvalidParametersError(f"the URL is invalid: {error}") from None
        if parts.scheme not in ("http", "https") or not host:
            raise InvalidParametersError(f"the URL must look like http://127.0.0.1:8470, not {url.partition('#')[0]!r}")
        if not (token.isascii() and token.isprintable()):
            raise InvalidParametersError("the token may contain only printable ASCII characters; copy it again from the output of mesh ui")
        self.url = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path.rstrip('/')}"
        self.token = token
        self._prefix = f"{parts.path.rstrip('/')}/v1/"
        self._connection_class = HTTPSConnection if parts.scheme == "https" else HTTPConnection
        self._address = (host, port or self._connection_class.default_port)

    def json(self, method: str, route: str, body: Record | IO[bytes] | None = None, headers: dict[str, str] | None = None) -> Any:
        text = self.content(method, route, body, headers=headers)
        try:
            return json.loads(text)
        except ValueError:
            raise GradmeshError(f"{self.url} is not a gradmesh server: it did not answer with JSON") from None

    def content(
        self, method: str, route: str, body: Record | IO[bytes] | None = None, *, slow: bool = False, headers: dict[str, str] | None = None
    ) -> bytes:
        with self.open(method, route, body, slow=slow, headers=headers) as response, self._network():
            return response.read()

    def download(self, route: str, file: IO[bytes]) -> None:
        """Writes a file of the server into `file`. A download that is cut off continues where it was."""
        received = failures = 0
        etag: str | None = None
        while True:
            headers = {"Range": f"bytes={received}-", "If-Range": etag} if etag and received else {}
            try:
                with self.open("GET", route, headers=headers) as response:
                    if received and response.status != 206:
                        raise GradmeshError(f"the file at {self.url} has changed during its download; repeat the call")
                    etag = response.getheader("ETag")
                    for chunk in self._chunks(response.read1):
                        file.write(chunk)
                        received += len(chunk)
                        failures = 0
                    # `length` is what remains of the Content-Length.
                    if response.length:
                        raise self._cut_off()
                    return
            except UnreachableError:
                if etag is None or failures >= _RESUME_ATTEMPTS:
                    raise
            time.sleep(failures * _RESUME_DELAY_S)
            failures += 1

    def drain(self, response: HTTPResponse) -> None:
        """Waits for the end of a stream, and discards the rest of it."""
        for _ in self._chunks(response.read1):
            pass

    def records(self, response: HTTPResponse) -> Iterator[Record]:
        """Yields the objects of a stream. It raises UnreachableError if the connection is cut."""
        rest = b""
        # `readline` would take a cut connection for the end of the stream.
        for chunk in self._chunks(response.read1):
            *lines, rest = (rest + chunk).split(b"\n")
            for record in (json.loads(line) for line in lines if line.strip()):
                if record.get("type") == "end-of-stream":
                    return
                yield record
        raise self._cut_off()

    def _cut_off(self) -> UnreachableError:
        return UnreachableError(f"the connection to {self.url} ended in the middle of an answer; check that mesh ui is running")

    def _chunks(self, read: Callable[[int], bytes]) -> Iterator[bytes]:
        with self._network():
            while chunk := read(_CHUNK_BYTES):
                yield chunk

    @contextmanager
    def open(
        self, method: str, route: str, body: Record | IO[bytes] | None = None, *, slow: bool = False, headers: dict[str, str] | None = None
    ) -> Iterator[HTTPResponse]:
        """Sends a request and yields its successful response. With `slow`, the server may be silent for any length of time."""
        headers = {"Authorization": f"Bearer {self.token}", _END_RECORD_HEADER: "true", **(headers or {})}
        content: bytes | IO[bytes] | None = None
        if isinstance(body, dict):
            content = _encode(body)
            headers["Content-Type"] = "application/json"
        elif body is not None:
            content = body
            headers["Content-Length"] = str(body.seek(0, os.SEEK_END))
            body.seek(0)
        with closing(self._connection_class(*self._address, timeout=_CONNECT_TIMEOUT_S, blocksize=_CHUNK_BYTES)) as connection:
            with self._network():
                connection.connect()
                connection.sock.settimeout(None if slow else _RESPONSE_TIMEOUT_S)
                # The server may refuse a body before it has all of it, and its response then says why.
                with suppress(BrokenPipeError, ConnectionResetError):
                    connection.request(method, self._prefix + route, content, headers)
                response = connection.getresponse()
                refusal = None if response.status in (200, 206) else response.read()
            with response:
                if refusal is not None:
                    raise self._refusal(response, refusal)
                yield response

    def _refusal(self, response: HTTPResponse, body: bytes) -> GradmeshError:
        try:
            return error_from(json.loads(body)["error"], response.status)
        except ValueError, KeyError, TypeError:
            answer = f"a proxy or another server at {self.url} answered with HTTP {response.status} {response.reason}"
        if response.status >= 500:
            return UnreachableError(f"{answer}; check that the node behind it is running")
        if response.status == 413:
            return GradmeshError(f"{answer}; raise its limit on request bodies, which is client_max_body_size in nginx")
        return GradmeshError(f"{answer}; check that it is a gradmesh server")

    @contextmanager
    def _network(self) -> Iterator[None]:
        try:
            yield
        except (OSError, HTTPException) as error:
            may_need_tls = isinstance(error, ConnectionResetError) and self._connection_class is HTTPConnection
            advice = "check that mesh ui is running" + (", and use https:// if it has --tls" if may_need_tls else "")
            raise UnreachableError(f"the connection to {self.url} failed: {error}; {advice}") from None


def _encode(body: Record) -> bytes:
    def convert(value: object) -> object:
        if isinstance(value, os.PathLike):
            return os.fspath(value)
        # The Spark application runs without NumPy.
        if (np := sys.modules.get("numpy")) and isinstance(value, np.generic | np.ndarray):
            return value.tolist()
        raise TypeError(f"a value of type {type(value).__name__} is not supported")

    try:
        return json.dumps(body, default=convert, allow_nan=False).encode()
    except (TypeError, ValueError) as error:
        raise InvalidParametersError(f"options must be strings, paths, finite numbers, booleans, lists or dicts: {error}") from None
