"""The requests that a node sends to its Python process.

With settings.py, replies.py and `Failure` in errors.py, this is the schema of all their messages. `npm run schema` translates it to
training/engines/pytorch/schema.ts. The fields of a dataclass travel under their names in camel case.
"""

import dataclasses
import functools
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NotRequired, TypedDict

# A JSON object that has not been parsed, or that only Python reads.
Message = dict[str, Any]
# One of the records in replies.py.
Reply = Mapping[str, object]
# The result of `encode_number`.
Number = float | str
# The epoch, the first position, the end and the number of micro-batches of a script's share of a step.
ScriptShare = tuple[int, int, int, int]
Arena = Literal["parameters", "optimizer"]


class Place(TypedDict):
    """A range of one of the trainer's arenas. `channel.shared_tensor` maps it."""

    id: str
    pid: int
    descriptor: int
    bytes: int
    byteOffset: int
    length: int


class BucketLimits(TypedDict):
    """A script delivers its gradients in about `count` buckets, unless those would be smaller than `minFloats`."""

    count: int
    minFloats: int


class ProbeRequest(TypedDict):
    """Asks a script for the gradient of its step's first samples, by which the trainers are compared."""

    # The most samples that every trainer can compute at once.
    samples: int
    # If it is given, two more passes follow: a repetition, and one with weights that differ in the last of so many significant bits.
    roundingBits: NotRequired[int]
    # Whether the pass only serves to set the variables of the inner loop. Nothing is compared then.
    isWarmUp: NotRequired[bool]


class Progress(TypedDict):
    """The steps and the whole epochs before a step."""

    step: int
    epoch: int


class SharedTensor(TypedDict):
    type: Literal["float32", "int32"]
    shape: list[int]
    place: NotRequired[Place | None]


class ModuleArgument(TypedDict):
    """An argument of a module. It has a PyTorch type and the shape of a sample only if it is a tensor with a row per sample."""

    name: str
    isKeyword: bool
    dtype: NotRequired[str]
    shape: NotRequired[list[int]]


class BatchSpec(TypedDict, total=False):
    """Names the samples of a batch. Its fields depend on who reads them."""

    epoch: int
    ids: list[int]
    # If the file's dataset does: its split, and the batches that will probably follow.
    split: Literal["train", "test"]
    upcoming: list[BatchSpec]
    # If the node has read them: their tensors, and how the module takes them if not as it takes those of `--data`.
    count: int
    inputs: dict[str, SharedTensor]
    labels: SharedTensor
    arguments: list[ModuleArgument]
    # If a script's loader does: their positions in the epoch.
    start: int
    end: int
    upcomingShares: list[ScriptShare]


class WholeTensor(TypedDict):
    shape: list[int]
    row: int


class TensorEntry(TypedDict):
    """A tensor in an arena. See `TensorLayout` in training/engines/engine.ts."""

    name: str
    shape: list[int]
    offset: int
    size: int
    whole: NotRequired[WholeTensor]
    copy: NotRequired[bool]


class Usage(TypedDict):
    """Whether a parameter has no gradient in this step, and in how many earlier steps it had none."""

    unused: bool
    missed: int


@dataclass(kw_only=True)
class Request:
    # The request as it arrived, with the id under which the reply is expected.
    message: Message
    # The arenas that the trainer has written to since its last request.
    stale: list[Arena] = field(default_factory=list)
    # Where the `optimizer` arena is. For a script, it moves when its size changes.
    optimizer: Place | None = None
    # Where a stale `parameters` arena is, if the script shares its state.
    shared_parameters: Place | None = None
    # For a script in an asynchronous job: it skips ahead to this step before a `step` or an `export`.
    job_step: int = 0
    # For the same: the validation state that the main trainer has sent last.
    validation_state: str | None = None


@dataclass(kw_only=True)
class Open(Request):
    """Loads the model. Its `message` has the job's settings."""


@dataclass(kw_only=True)
class Start(Request):
    """Hands over the arenas."""

    parameters: Place | None = None
    gradients: Place
    # Whether a script claims new arenas for each state that it stores. See training/engines/shared-state.ts.
    shares_state: bool = False


@dataclass(kw_only=True)
class Describe(Request):
    """Lets a script run up to its first step, and asks what it has found on the way."""


@dataclass(kw_only=True)
class Settle(Request):
    """Has a script that takes no further step write out its open files."""

    # Whether the script also leaves its loops, so that its `finally` blocks and exit handlers run.
    unwinds: bool
    # Whether the job continues later, so that what this cleanup writes outside the project must stay private.
    is_pause: bool = False


@dataclass(kw_only=True)
class Locate(Request):
    """Asks a script where its state is in the job, and what it has decided."""


@dataclass(kw_only=True)
class Seek(Request):
    """Lets a script that has taken no step run up to its loader, and read on to the position of its state."""

    # The epoch and the position to read to instead. They are those of a group that this trainer has yet to join.
    ahead: tuple[int, int] | None = None
    is_main: bool = False


@dataclass(kw_only=True)
class Step(Request):
    """Computes micro-batch `index` of a step's `pieces`. A script gets one request for all of them."""

    batch: BatchSpec
    index: int
    pieces: int
    # Whether the trainer needs only the four numbers after the gradients.
    keep_gradients: bool = False
    # Whether other trainers take the same step, so that `Channel.allreduce` may be called.
    allreduce: bool = False
    # The first of the job's positions that those trainers have, and the end of them, unless they have the whole step.
    summed_positions: tuple[int, int] | None = None
    # Whether an asynchronous script sums its gradients with those of its node's other trainers before its optimizer's step.
    sums_gradients: bool = False
    # Whether the trainer uses the notices `ready`.
    reports_buckets: bool = False
    # If it is given, a script names its gradients in notices `deliver`, and leaves the ranges of the other parameters undefined.
    by_tensor: BucketLimits | None = None
    # Whether a script adds to the result of the previous request, which had `by_tensor` and was for the same step.
    continues: bool = False
    loss_scale: float | None = None
    is_main: bool = False
    # The number of replicas among which a synchronous script's step is divided.
    replicas: int | None = None
    # This rank and the number of ranks. If it is given, the reply's raw bytes may hold the script's part of its first sum after the step.
    logs_as: tuple[int, int] | None = None
    # If it is given, a script computes only that, and a request for its share follows.
    probe: ProbeRequest | None = None

    @property
    def is_first(self) -> bool:
        return self.index == 0

    @property
    def is_last(self) -> bool:
        return self.index == self.pieces - 1


@dataclass(kw_only=True)
class Redeliver(Request):
    """Asks a script for the gradients of its step again, after any trainer's notice `withdraw`."""


@dataclass(kw_only=True)
class Update(Request):
    """Takes an optimizer step with the summed gradients, divided by `denominator`."""

    rate: float
    denominator: float
    # Whether the sum is in the arena, or where the last step has kept it.
    gradients: Literal["host", "device"]
    progress: Progress = field(default_factory=lambda: Progress(step=0, epoch=0))
    # For a part of a model: the norm of the whole model's gradients. It is None if that is not finite.
    gradient_norm: float | None = None
    # For a script: the number of trainers that run the code after this step together.
    ranks: int | None = None
    # The index of this trainer among them.
    rank: int = 0
    # Whether it may call `allreduceJob`.
    sums_over_job: bool = False
    # Whether the trainers compare their code around a validation. They do not under an asynchronous strategy.
    compares_code: bool = False
    # With local steps: whether the replicas are merged after this step.
    ends_round: bool = False
    is_main: bool = False


@dataclass(kw_only=True)
class Apply(Request):
    """Takes a step of the file's optimizer on the host."""

    parameters: Place | None = None
    gradients: Place | None = None
    state: Place | None = None
    rate: float
    scale: float
    progress: Progress = field(default_factory=lambda: Progress(step=0, epoch=0))
    usage: list[Usage] | None = None
    gradient_norm: float | None = None


@dataclass(kw_only=True)
class Rate(Request):
    """Asks for the learning rate of the file's optimizer."""

    progress: Progress


@dataclass(kw_only=True)
class Download(Request):
    """Brings an arena up to date."""

    arena: Arena


@dataclass(kw_only=True)
class Digest(Request):
    """Asks for a hash of the parameters and the optimizer's state, which stay on the device."""


@dataclass(kw_only=True)
class Evaluate(Request):
    """Computes a test batch with other parameters. Without any, it uses those of the previous request."""

    batch: BatchSpec
    parameters: Place | None = None
    collect: Literal["first", "later"] | None = None


@dataclass(kw_only=True)
class Export(Request):
    """Writes the trained model to `path`, from `parameters` or from the files of a split `checkpoint`."""

    path: str
    metadata: dict[str, str]
    parameters: Place | None = None
    checkpoint: list[str] | None = None
    # What precedes the names of the model's tensors in that checkpoint.
    prefix: str = ""
    # Without it, a script only follows the main trainer's to its next stage, and takes the parameters from that one's file.
    is_main: bool = True
    # Whether a script may store a large model in pieces, in the place of `path`.
    in_pieces: bool = False
    # The file of the last checkpoint, if those pieces may use its tensors.
    last_checkpoint: str | None = None


@dataclass(kw_only=True)
class Metrics(Request):
    """Asks for the file's metrics of the batches that were collected."""


@dataclass(kw_only=True)
class Release(Request):
    """Frees the parameters of the last evaluation."""


@dataclass(kw_only=True)
class Group(Request):
    """A call of the trainer's device group. See `DeviceExchange` in training/engines/device-exchange.ts."""

    call: Literal["probe", "invite", "open", "close", "allreduce", "reduceScatter", "upload", "allGather"]
    # Whether this trainer has no gradients in the step.
    empty: bool = False
    buckets: list[tuple[int, int]] | None = None
    is_last: bool = True
    divides_buckets: bool = False
    # These describe the group to open. `known` is summed as a test.
    rank: int = 0
    size: int = 1
    folder: str = ""
    invitation: str | None = None
    # The trainer creates this file to abort a group that spans nodes.
    abort_file: str = ""
    timeout_ms: float = 0
    known: list[float] = field(default_factory=list)


@dataclass(kw_only=True)
class Join(Request):
    """Starts a generation for a part of a model."""

    folder: str
    # This file exists as long as the generation does.
    generation_file: str
    spans_nodes: bool = False


@dataclass(kw_only=True)
class Connect(Request):
    """Has a script connect to the other parts for the latest `join`, which it would otherwise do in its first step."""


@dataclass(kw_only=True)
class Squares(Request):
    """Asks a part of a model for the sum of the squares of its gradients."""

    gradients: Literal["host", "device"] = "host"


@dataclass(kw_only=True)
class Predict(Request):
    """Runs the model on a batch."""

    batch: BatchSpec
    # Whether to compute the loss too.
    measure: bool
    # The layers whose outputs replace the scores.
    layers: list[str] | None = None
    # The number of labels of a sequence.
    positions: int | None = None


@dataclass(kw_only=True)
class Arguments(Request):
    """Asks how the module was called in training."""


@dataclass(kw_only=True)
class OpenRule(Request):
    """Loads a user's outer update rule instead of a model. The node has read `h` and `buffers` from its source."""

    file: str
    source: str
    h: int
    buffers: list[str]
    options: dict[str, Any]
    tensors: list[TensorEntry]


@dataclass(kw_only=True)
class ApplyRule(Request):
    """Updates the parameters with the mean change of a round."""

    parameters: Place | None = None
    change: Place | None = None
    buffers: Place | None = None
    round: int


_REQUESTS = {kind.__name__.lower(): kind for kind in Request.__subclasses__()}


def parse_request(message: Message) -> Request:
    return from_message(_REQUESTS[message["type"].lower()], message | {"message": message})


def from_message[Record](kind: type[Record], message: Message) -> Record:
    """Creates a dataclass from the fields of a message that it declares."""
    keys = _keys_of(kind)  # type: ignore[arg-type]
    return kind(**{name: message[key] for name, key in keys.items() if key in message})


@functools.cache
def _keys_of(kind: Any) -> dict[str, str]:
    names = [declared.name for declared in dataclasses.fields(kind)]
    return {name: re.sub(r"_(\w)", lambda match: match[1].upper(), name) for name in names}


def encode_number(value: float) -> Number:
    """JSON has no NaN or infinity, so those are sent as the strings that JavaScript's Number() reads."""
    return value if math.isfinite(value) else str(value).replace("inf", "Infinity")
