"""The ready Spark application. It starts the nodes, runs `mesh` commands on the driver's node, and returns their exit code.

The commands parse their own flags, so none is declared here.
"""

import argparse
import os
import re
import runpy
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing, suppress

from pyspark import SparkConf, SparkContext

from gradmesh_engine.compat.spark import start_jvm

from ._errors import GradmeshError, InvalidParametersError, UnreachableError
from ._nodes import Nodes, flag_values
from ._server import find_command
from ._supervisor import container_folder, environment, terminate

_COMMANDS = ("train", "test", "features", "predict")
_SEPARATOR = "--then"
_POLL_INTERVAL_S = 1
_INTERRUPTED = 130


def main(arguments: Sequence[str]) -> int:
    """Returns 0 for success, 1 for a failure, 2 for invalid input, and 130 after an interrupt."""
    if arguments and arguments[0].endswith(".py"):
        return _run_program(arguments)
    try:
        return _run(arguments)
    except GradmeshError as error:
        print(f"error: {error}", file=sys.stderr, flush=True)
        return 2 if isinstance(error, InvalidParametersError) else 1
    except KeyboardInterrupt:
        return _INTERRUPTED


def _run_program(arguments: Sequence[str]) -> int:
    """Runs the user's own PySpark program, which can now import this package."""
    if not os.path.isfile(arguments[0]):
        print(f"error: there is no file '{arguments[0]}'; in cluster mode, send it with --files", file=sys.stderr)
        return 2
    sys.argv = list(arguments)
    sys.path.insert(0, os.path.dirname(os.path.abspath(arguments[0])))
    runpy.run_path(arguments[0], run_name="__main__")
    return 0


def _run(arguments: Sequence[str]) -> int:
    first = next((i for i, word in enumerate(arguments) if word in _COMMANDS), len(arguments))
    options, node_flags = _parser().parse_known_args(arguments[:first])
    if (options.executors is not None and options.executors < 1) or not options.timeout > 0:
        raise InvalidParametersError("--executors and --timeout must be positive")
    configuration = _configuration()
    commands = _split(arguments[first:])
    for command in commands:
        _check(command, is_cluster_mode=configuration.get("spark.submit.deployMode") == "cluster")
        node_flags += _take_python(command)
        if (code := _check_usage(find_command(), command)) != 0:
            return code
    with SparkContext(conf=configuration) as context, closing(Nodes(context, node_flags)) as nodes:
        nodes.start(options.executors, options.timeout)
        for command in commands:
            if len(nodes) == 0:
                nodes.start(1, options.timeout)
            if (code := _run_command(nodes, command, options.timeout)) != 0:
                return code
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        usage=f"spark-submit … gradmesh_spark.py [options] [flags of mesh join] COMMAND [flags] [{_SEPARATOR} COMMAND [flags] …]",
        description=f"COMMAND is one of {', '.join(_COMMANDS)}, and its flags are those of mesh COMMAND --help (docs/deploy/yarn.md).",
        allow_abbrev=False,
    )
    parser.add_argument("--executors", type=int, metavar="N", help="wait for this many executors (default: all)")
    parser.add_argument("--timeout", type=float, metavar="SECONDS", default=300, help="how long to wait for nodes (default: 300)")
    return parser


def _configuration() -> SparkConf:
    start_jvm(SparkContext)
    configuration = SparkConf().setIfMissing("spark.app.name", "gradmesh")
    # Spark takes a training executor for idle, so dynamic allocation would release it and never replace a lost one.
    if configuration.get("spark.dynamicAllocation.enabled", "false").lower() == "true":
        counts = ("executor.instances", "dynamicAllocation.initialExecutors", "dynamicAllocation.minExecutors")
        executors = max(1, *(int(configuration.get(f"spark.{name}", "0")) for name in counts))
        configuration.set("spark.dynamicAllocation.enabled", "false").set("spark.executor.instances", str(executors))
    return configuration


def _split(arguments: Sequence[str]) -> list[list[str]]:
    commands: list[list[str]] = [[]]
    for word in arguments:
        if word == _SEPARATOR:
            commands.append([])
        else:
            commands[-1].append(word)
    return commands


def _own_flags(command: list[str]) -> list[str]:
    """Leaves out the arguments that belong to a training script."""
    return command[: command.index("--")] if "--" in command else command


def _check(command: list[str], *, is_cluster_mode: bool) -> None:
    if not command or command[0] not in _COMMANDS:
        found = f", not '{command[0]}'" if command else ""
        raise InvalidParametersError(f"expected one of the commands {', '.join(_COMMANDS)}{found}; see docs/deploy/yarn.md")
    flags = _own_flags(command)
    for name in ("--detach", "--embedded", "--node"):
        if flag_values(flags, name):
            raise InvalidParametersError(f"{name} cannot be used, because the job runs on this application's executors and ends with it")
    if not is_cluster_mode or command[0] == "test":
        return
    # A run continues in its own place, unless that is a single checkpoint or cannot be written.
    resumed = [place for place in flag_values(flags, "--resume")[-1:] if not re.search(r"(?i)^https?:|/checkpoints/[\d-]+/*$", place)]
    places = flag_values(flags, "--out") or resumed
    if not places or "://" not in places[-1]:
        raise InvalidParametersError(
            f"in cluster mode the driver's disk does not keep results, so {command[0]} needs --out with a URL, "
            "such as hdfs:///PATH, or file:///PATH for a shared disk"
        )


def _check_usage(mesh: list[str], command: list[str]) -> int:
    """Lets `mesh` report a mistyped flag now, and not after the commands before this one have run."""
    with tempfile.TemporaryDirectory(prefix="gradmesh-") as home:
        return subprocess.run([*mesh, "--check-usage", *command], stdin=subprocess.DEVNULL, env=environment(home)).returncode


def _take_python(command: list[str]) -> list[str]:
    """Removes `--python` from a command, where it would have no effect, and returns it as a flag for the nodes."""
    for i, word in enumerate(_own_flags(command)):
        if word.partition("=")[0] == "--python":
            has_path = "=" not in word and i + 1 < len(command) and not command[i + 1].startswith("-")
            taken = command[i : i + (2 if has_path else 1)]
            del command[i : i + len(taken)]
            return taken
    return []


def _run_command(nodes: Nodes, command: list[str], timeout_s: float) -> int:
    flags = _own_flags(command)
    paths = [re.sub(r"^(--[\w-]+=)?file://(?=/)", r"\1", word) for word in flags[1:]]
    words = [*nodes.command, command[0], f"--node={nodes.state_folder}", *paths, *command[len(flags) :]]
    with tempfile.TemporaryDirectory(prefix="gradmesh-", dir=container_folder()) as home:
        env = environment(home) | nodes.env
        # In a session of its own, the command does not answer Ctrl-C by saying that its job continues.
        process = subprocess.Popen(words, stdin=subprocess.DEVNULL, env=env, start_new_session=True)
        try:
            code = _wait(process, nodes, command[0], timeout_s)
            if code == 1 and command[0] == "train" and env["HOME"] == home:
                advice = "the run's URL keeps the checkpoints that were uploaded, and train --resume continues from there"
                print(f"warning: the files on the driver are deleted with the application; {advice}", file=sys.stderr, flush=True)
            return code
        finally:
            if process.poll() is None:
                # Without its node, the command uploads what it has of the run and ends.
                nodes.close()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(10)
                terminate(process)


def _wait(process: subprocess.Popen[bytes], nodes: Nodes, name: str, timeout_s: float) -> int:
    """Returns the command's exit code. A job would wait for nodes without a limit, and keep a workflow from going on."""
    deadline = time.monotonic() + timeout_s
    while nodes.is_spark_running():
        with suppress(subprocess.TimeoutExpired):
            code = process.wait(_POLL_INTERVAL_S)
            return code if code >= 0 else 1
        if len(nodes) > 0:
            deadline = time.monotonic() + timeout_s
        elif time.monotonic() >= deadline:
            raise UnreachableError(f"no executor has had a node for {timeout_s:g} s; check Spark's log, or pass a longer --timeout")
    raise GradmeshError(f"the Spark application has ended before mesh {name} did")
