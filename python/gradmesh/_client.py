"""The client of the HTTP API."""

import importlib.util
import json
import os
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from types import ModuleType
from typing import Any, Protocol, overload
from urllib.parse import parse_qs, quote

import pandas as pd

from ._actors import ActorCalls
from ._command import has_runtime
from ._data import Data, read_table, table_format, write_data
from ._errors import GradmeshError, GradmeshWarning, InvalidParametersError, JobError, UnreachableError, error_from
from ._http import Http, Record
from ._log_view import LogView
from ._progress import Progress, is_interactive
from ._results import JobStatus, Report, Run, Split, metrics_table
from ._server import Server

type Location = str | os.PathLike[str]
type Model = Run | Location
"""A run, a run folder, a job's id, an ONNX file, or a Caffe net together with the option `weights`."""
type Job = Run | JobStatus | str

_POLL_INTERVAL_S = 0.25
_MAX_ENVIRONMENT_BYTES = 128_000
_NAMED_TOKEN_PREFIX = "user1."


class _Closeable(Protocol):
    @property
    def close(self) -> Callable[[], object]: ...


def start(trainers: int | None = None, *, python: Location | None = None, progress: bool | None = None) -> Client:
    """Starts a private node on this machine, which ends when the client is closed or this process ends.

    `trainers` is its number of devices (default: all GPUs, or all cores). The node runs PyTorch models with the interpreter
    `python`. If gradmesh was installed from its wheel, that defaults to this interpreter, provided that it has PyTorch.

    Example::

        with gradmesh.start(trainers=2) as client:
            run = client.train("lenet", "digits", epochs=2)
    """
    if python is None and has_runtime() and importlib.util.find_spec("torch") is not None:
        python = sys.executable
    flags = {"trainers": trainers, "python": None if python is None else os.fspath(python)}
    server = Server(["--embedded", *(f"--{name}={value}" for name, value in flags.items() if value is not None)])
    return Client(Http(server.url, server.token), server, progress)


def connect(url: str | None = None, token: str | None = None, *, fingerprint: str | None = None, progress: bool | None = None) -> Client:
    """Connects to the server at `url`, or without it to the node that runs on this machine or to that of `mesh login`.

    The token defaults to the one in the dashboard's link, if `url` is that link, and otherwise to GRADMESH_TOKEN, GRADMESH_HTTP_TOKEN or
    the one that `mesh login` has stored. `fingerprint` is that of a node's own certificate.

    With a named token, a login or a fingerprint, the `mesh` command on this machine does the work. Models and results are then files of
    this machine.

    Example::

        with gradmesh.connect() as client:
            print(client.jobs())
    """
    if url is None:
        server = Server([])
        return Client(Http(server.url, server.token), server, progress, is_remote=server.remote is not None)
    token = token or parse_qs(url.partition("#")[2]).get("token", [""])[0]
    token = token or os.environ.get("GRADMESH_TOKEN") or os.environ.get("GRADMESH_HTTP_TOKEN")
    if not token and not _has_logins():
        raise InvalidParametersError("a token is required; pass the one that mesh ui prints, run mesh login, or set GRADMESH_HTTP_TOKEN")
    if not token or token.strip().startswith(_NAMED_TOKEN_PREFIX) or fingerprint is not None:
        # The token stays out of the command line, which other users can see.
        variables = {"GRADMESH_TOKEN": token, "GRADMESH_FINGERPRINT": fingerprint}
        server = Server([f"--node={Http(url, '').url}"], {name: value for name, value in variables.items() if value})
        return Client(Http(server.url, server.token), server, progress, is_remote=True)
    http = Http(url, token.strip())
    http.json("GET", "server")
    return Client(http, None, progress)


def _has_logins() -> bool:
    """Whether `mesh login` has stored any tokens. The command itself reads them."""
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return os.path.exists(f"{state}/gradmesh/logins/mesh-logins.json")


class Client(ActorCalls):
    """Runs jobs and calls actors on a mesh. Create one with `start` or `connect`.

    A job's options are the flags of the command of the same name, with underscores: `global_batch=256` is `--global-batch 256`. Paths
    are those of the server's machine, or with a named token those of this one. Errors are subclasses of `GradmeshError`, and warnings
    have the category `GradmeshWarning`.
    """

    def __init__(self, http: Http, server: _Closeable | None, progress: bool | None, *, is_remote: bool = False) -> None:
        self._http = http
        self._is_remote = is_remote
        self._runs_with_uploads: set[str] = set()
        self._server = server
        self._training_uploads = ExitStack()
        self.progress = is_interactive() if progress is None else progress
        """Whether calls show their progress, and what a script prints. By default they do in a notebook or a terminal."""

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<gradmesh.Client {self._http.url}>"

    def close(self) -> None:
        """Deletes the uploaded training data, and ends the server if this client started it.

        Example::

            client = gradmesh.start()
            atexit.register(client.close)
        """
        self._training_uploads.close()
        if self._server is not None:
            self._server.close()

    @property
    def dashboard(self) -> str:
        """The link to the dashboard. It contains the token, so keep it out of notebooks that you share."""
        return f"{self._http.url}/#token={quote(self._http.token, safe='')}"

    def train(
        self,
        model: Location | None = None,
        data: Data | None = None,
        *,
        test_data: Data | None = None,
        script: Location | None = None,
        args: Sequence[object] = (),
        on_event: Callable[[Record], object] | None = None,
        **options: Any,
    ) -> Run:
        """Trains a model and waits for it. `on_event` receives each record that `mesh train --json` prints.

        An interrupt or an exception in `on_event` stops the job with a checkpoint. Raises JobError if the job fails or is stopped.

        In place of `model` and `data`, `script` names a file that calls `gradmesh.attach`, and `args` are its arguments::

            run = client.train(script="train.py", args=["--lr", 0.001], trainers=4, out="runs/first")
        """
        _refuse_detach(options)
        _refuse_objects(model=model, script=script)
        # The uploads are kept, because `test` and `resume` read the run's data again.
        options = self._with_data(self._training_uploads, {**options, "model": model}, data=data, test_data=test_data)
        result = self._command("train", _script_arguments(script, args), options, on_event)["result"]
        if self._is_remote and options.get("share_data"):
            self._runs_with_uploads.add(result["out"])
        return Run(result["job"], result["out"], result["model"], result["step"], result["accuracy"], result.get("score", {}).get("value"))

    def submit(
        self,
        model: Location | None = None,
        data: Data | None = None,
        *,
        test_data: Data | None = None,
        script: Location | None = None,
        args: Sequence[object] = (),
        **options: Any,
    ) -> str:
        """Submits a training job and returns its id at once. Uploaded data stays on the server until the server stops.

        Example::

            job = client.submit(script="train.py", trainers=4)
        """
        _refuse_objects(model=model, script=script)
        with ExitStack() as uploads:
            options = self._with_data(uploads, {**options, "model": model, "detach": True}, data=data, test_data=test_data)
            job: str = self._command("train", _script_arguments(script, args), options)["submitted"]["job"]
            uploads.pop_all()
        return job

    def test(self, model: Model, data: Data | None = None, **options: Any) -> Report:
        """Evaluates a model on labelled data, by default on the test split of the data that it was trained on.

        Example::

            accuracy = client.test(run).accuracy
        """
        _refuse_detach(options)
        with ExitStack() as uploads:
            return Report.from_record(self._command("test", [_path_of(model)], self._with_data(uploads, options, data=data))["test"])

    @overload
    def predict(self, model: Model, data: Data | None = None, *, out: None = None, **options: Any) -> pd.DataFrame: ...
    @overload
    def predict(self, model: Model, data: Data | None = None, *, out: Location, **options: Any) -> str: ...
    def predict(self, model: Model, data: Data | None = None, *, out: Location | None = None, **options: Any) -> pd.DataFrame | str:
        """Returns the columns `id`, `prediction` and `scores` in input order. With `out`, writes that file and returns its path.

        `keep` names a column of the data, or a list of columns, to copy to the result.

        Example::

            table = client.predict(run, "new-customers.csv", keep="customer")
        """
        return self._infer("predict", model, data, out, options)

    @overload
    def features(
        self, model: Model, data: Data | None = None, *, layers: str | Sequence[str], out: None = None, **options: Any
    ) -> pd.DataFrame: ...
    @overload
    def features(self, model: Model, data: Data | None = None, *, layers: str | Sequence[str], out: Location, **options: Any) -> str: ...
    def features(
        self, model: Model, data: Data | None = None, *, layers: str | Sequence[str], out: Location | None = None, **options: Any
    ) -> pd.DataFrame | str:
        """Like `predict`, but the columns are `id`, one per layer, and `label`. `numpy.stack(table[layer])` gives a layer's matrix.

        Example::

            table = client.features("model.onnx", "photos", layers="pool")
        """
        return self._infer("features", model, data, out, {**options, "layers": layers if isinstance(layers, str) else ",".join(layers)})

    def jobs(self) -> list[JobStatus]:
        """Returns all jobs of the mesh, oldest first.

        Example::

            unfinished = [status.job for status in client.jobs() if not status.finished]
        """
        return [JobStatus.from_record(record) for record in self._http.json("GET", "jobs")]

    def job(self, job: Job) -> JobStatus:
        """Returns the status of a job, given its id, a unique prefix of it, or its name.

        Example::

            step = client.job("baseline").step
        """
        return JobStatus.from_record(self._http.json("GET", _route_of(job)))

    def stop(self, job: Job) -> None:
        """Checkpoints a job and stops it.

        Example::

            client.stop("baseline")
        """
        self._http.json("POST", f"{_route_of(job)}/stop", {})

    def pin(self, job: Job) -> None:
        """Keeps a job and its results until it is unpinned or removed.

        Example::

            client.pin(run)
        """
        self._manage(job, "pin", {})

    def unpin(self, job: Job) -> None:
        """Lets the retention rules apply to a pinned job again.

        Example::

            client.unpin(run)
        """
        self._manage(job, "unpin", {})

    def remove(self, job: Job, *, force: bool = False) -> None:
        """Deletes an ended job and its files on every node. A job that is pinned or whose model is in use needs `force`.

        Example::

            client.remove("baseline", force=True)
        """
        self._manage(job, "remove", {"force": force})

    def retention(self, *, max_age_s: float | None = None, max_bytes: int | None = None, max_jobs: int | None = None) -> Record:
        """Changes the given rules by which the mesh deletes ended jobs, and returns the keys of `mesh retention --json`.

        Example::

            client.retention(max_age_s=7 * 24 * 3600, max_jobs=100)
        """
        given = {"maxAgeMs": None if max_age_s is None else round(max_age_s * 1000), "maxBytes": max_bytes, "maxJobs": max_jobs}
        change = {name: value for name, value in given.items() if value is not None}
        status: Record = self._http.json("POST", "retention", change) if change else self._http.json("GET", "retention")
        return status

    def _manage(self, job: Job, action: str, body: Record) -> None:
        for warning in self._http.json("POST", f"{_route_of(job)}/{action}", body)["warnings"]:
            warnings.warn(warning, GradmeshWarning, stacklevel=3)

    def wait(self, job: Job, timeout: float | None = None) -> JobStatus:
        """Waits until a job has ended in any state. After `timeout` seconds it raises TimeoutError, and the job continues.

        Example::

            status = client.wait(client.submit(script="train.py"), timeout=3600)
        """
        started = time.monotonic()
        status = self.job(job)
        with ExitStack() as stack:
            self._show_progress(stack, status.job)
            while not status.finished:
                if timeout is not None and time.monotonic() - started >= timeout:
                    raise TimeoutError(f"job {status.job} is still {status.state} after {timeout} s")
                time.sleep(_POLL_INTERVAL_S)
                status = self.job(status)
        return status

    def fetch(self, job: Job, out: Location) -> None:
        """Saves a job's metrics, checkpoints and model in the run folder `out`.

        Example::

            client.fetch("baseline", "runs/baseline")
        """
        self._command("fetch", [_id_of(job)], {"out": out})

    def events(self, job: Job, *, live: bool = False) -> Iterator[Record]:
        """Yields a job's events so far, or with `live` until the job ends.

        Example::

            for event in client.events("baseline", live=True):
                if event["type"] == "checkpoint":
                    print(event["step"])
        """
        with self._http.open("GET", f"{_route_of(job)}/events?live={str(live).lower()}", slow=live) as response:
            for record in self._http.records(response):
                if record["type"] == "error":
                    raise error_from(record["error"])
                if record["type"] == "log" and "absent" in record:
                    warnings.warn(record["message"], GradmeshWarning, stacklevel=2)
                yield record

    def metrics(self, job: Job, split: Split = "train") -> pd.DataFrame:
        """Returns a job's metrics so far: a row for each report of each trainer, or with `split="test"` for each evaluation.

        Example::

            losses = client.metrics(run).groupby("step")["loss"].mean()
        """
        return metrics_table(self.events(job), split)

    def _infer(self, command: str, model: Model, data: Data | None, out: Location | None, options: Record) -> pd.DataFrame | str:
        _refuse_detach(options)
        with ExitStack() as folders:
            options = self._with_data(folders, options, data=data)
            if out is not None:
                written = self._command(command, [_path_of(model)], {**options, "out": out})
                return str(written["predictions" if command == "predict" else command]["out"])
            folder, extension = self._folder(folders), table_format()
            self._command(command, [_path_of(model)], {**options, "out": f"{folder['path']}/result.{extension}"})
            with tempfile.TemporaryFile() as file:
                self._http.download(f"folders/{folder['id']}/result.{extension}", file)
                table = read_table(file, extension)
        inputs = data[0] if isinstance(data, tuple) else data
        if isinstance(inputs, pd.DataFrame) and len(inputs) == len(table):
            table.index = inputs.index
        return table

    def _with_data(self, folders: ExitStack, options: Record, **datasets: Data | None) -> Record:
        """Uploads the datasets that are in memory, and returns the options with all datasets added."""
        options = dict(options)
        for option, data in datasets.items():
            if data is None or isinstance(data, str | os.PathLike):
                options[option] = data
                continue
            with tempfile.TemporaryFile() as file:
                extension, labels = write_data(data, file)
                options[option] = self._http.json("PUT", f"folders/{self._folder(folders)['id']}/data.{extension}", file)["path"]
            if labels is not None:
                options.setdefault("label", labels)
            if "share_data" not in options:
                # Other machines can get an upload only from the server's node.
                options["share_data"] = self._is_remote or len(self._http.json("GET", "status")["members"]) > 1
        return options

    def _folder(self, folders: ExitStack) -> Record:
        """Creates a temporary folder on the server, which is deleted when `folders` closes."""
        folder: Record = self._http.json("POST", "folders", {})

        @folders.callback
        def delete() -> None:
            with suppress(GradmeshError):  # The server also deletes its folders when it stops.
                self._http.json("DELETE", f"folders/{folder['id']}")

        return folder

    def _show_progress(self, stack: ExitStack, job: str) -> Progress | None:
        return stack.enter_context(closing(Progress(lambda: self.job(job)))) if self.progress else None

    def _command(
        self, name: str, arguments: list[str], options: Record, on_event: Callable[[Record], object] | None = None
    ) -> dict[str, Record]:
        """Runs a command to its end, and returns its last record of each type."""
        # The node has deleted the run's data when its job ended, so it is uploaded again.
        run = arguments[0] if arguments else options.get("resume")
        if isinstance(run, str) and run in self._runs_with_uploads and options.get("data") is None:
            options = {"share_data": True, **options}
        # Only a server that this client started is known to share its file system.
        request: Record = {"arguments": arguments, "options": options, **({"cwd": os.getcwd()} if self._server is not None else {})}
        if name == "train" and isinstance(self._server, Server):
            # They may have changed since the server's start. They stay on this machine, unless `env` names them.
            request["environment"] = _environment()
        last: dict[str, Record] = {}
        job: str | None = None
        view = LogView(shows_all=bool(options.get("all_trainers")))
        with ExitStack() as stack:
            response = stack.enter_context(self._http.open("POST", f"commands/{name}", request, slow=True))
            try:
                for record in self._http.records(response):
                    last[record["type"]] = record
                    if record["type"] == "submitted" and not options.get("detach"):
                        job = str(record["job"])
                        view.job, view.progress = job, self._show_progress(stack, job)
                    view.show(record)
                    if on_event is not None:
                        on_event(record)
            except UnreachableError:
                raise
            except BaseException:
                if job is not None:
                    # The original exception is the one to report.
                    with suppress(GradmeshError):
                        self.stop(job)
                        # The command saves the last checkpoint in the run folder before it ends.
                        self._http.drain(response)
                raise
            finally:
                view.flush(stacklevel=4)
        if "error" in last:
            raise error_from(last["error"]["error"], job=job)
        if "exit" not in last:
            raise UnreachableError(f"the server ended mesh {name} early; check that mesh ui is running")
        if last["exit"]["code"] != 0:
            state = last.get("result", {}).get("state")
            reason = f"job {job} was {state}" if state else f"mesh {name} ended with code {last['exit']['code']}"
            raise GradmeshError(reason) if job is None else JobError(reason, job=job)
        return last


def _environment() -> dict[str, str]:
    """Returns this process's variables, without the longest ones if they would not fit into a request."""
    variables, size = {}, 0
    for name, value in sorted(os.environ.items(), key=lambda item: len(item[1])):
        size += len(json.dumps({name: value}))
        if name.isascii() and name.isidentifier() and size <= _MAX_ENVIRONMENT_BYTES:
            variables[name] = value
    return variables


def _refuse_detach(options: Record) -> None:
    if options.get("detach"):
        raise InvalidParametersError("this call waits for its result, so it has no option detach; use submit() to train in the background")


def _refuse_objects(**names: object) -> None:
    """Refuses a function, a class, a PyTorch module or a Python module where the name of a file is needed."""
    for keyword, given in names.items():
        if callable(given) or isinstance(given, ModuleType):
            raise InvalidParametersError(
                f"{keyword} must be a name or a path, not an object of type {type(given).__name__}; "
                "to train in this process with the mesh's devices, call gradmesh.spread() and run your own loop"
            )


def _script_arguments(script: Location | None, args: Sequence[object]) -> list[str]:
    if isinstance(args, str):
        raise InvalidParametersError(f"args must be a list with one item for each argument, such as {args.split()}")
    if script is None and args:
        raise InvalidParametersError("args are the arguments of a script; name that with script=")
    return [] if script is None else [os.fspath(script), *map(str, args)]


def _path_of(model: Model) -> str:
    return model.out if isinstance(model, Run) else os.fspath(model)


def _id_of(job: Job) -> str:
    return job if isinstance(job, str) else job.job


def _route_of(job: Job) -> str:
    return f"jobs/{quote(_id_of(job), safe='')}"
