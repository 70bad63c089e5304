"""The messages between a script and its trainers. Both ends must be of one release, which `Hello` shows.

The script sends a `Request` with a task, and then the pieces of the weights that the trainer lacks. The trainer ends its answer with a
`Reply`. Outputs, arguments and the module's tensors are named by their places in their lists, and the arguments follow the module's.
"""

from dataclasses import dataclass, field

from .checks.trace import Summary
from .checks.trial import Verdict
from .copies.buckets import BucketForm
from .copies.encoding import Message
from .copies.modes import Modes
from .copies.wire import Form


def key_of(request: int, place: int) -> int:
    """Names a shard, which is a result that stays with its trainer."""
    return request << 20 | place


# From the Node.js process that carries a connection


@dataclass
class Introduction(Message):
    """Tells the script which trainer is at the other end, and the release of the script's own command."""

    trainer: str
    name: str
    host: str
    release: str


@dataclass
class Neighbour(Message):
    """Tells a trainer that the connection leads to another trainer."""

    edge: int


# The tasks


@dataclass
class Call(Message):
    """The request has the tensors of the arguments. Its blobs are the module's code if that is new, shared noise, and the arguments."""

    module: int
    # The keys of the module's tensors, which come with its code.
    keys: list[int] | None
    # Their buckets. A tensor gets another when its shape, type or order in memory changes.
    buckets: list[int]
    modes: Modes
    seed: int
    needs_gradient: list[bool]
    # The method to call, if it is not the module itself.
    method: str


@dataclass
class RunTrial(Message):
    call: Call
    shares: list[float]
    layout: list[int | None] | None
    # How often to halve the rows before the first attempt.
    halvings: int


@dataclass
class Probe(Message):
    """Computes a part with noise off. The reply has its folded outputs."""

    call: Call
    rows: int


@dataclass
class Forward(Message):
    call: Call
    rows: int
    # The outputs that stay with the trainer.
    deferred: list[int]
    # The places of the denominators that the script needs.
    denominators: list[int]
    # This many of the arriving buckets must be there before the call, because it is not known when they are used.
    awaited: int
    # Whether the parts exchange the sums of batch normalization.
    normalizes: bool
    # The places of the tables of which it gets only some rows. The request ends with the indices and the values of each.
    tables: list[int]


@dataclass
class Backward(Message):
    """The request has the gradients of the outputs at `places`. `call` is the id of the request of the forward pass."""

    call: int
    places: list[int]
    keeps_graph: bool
    is_last: bool
    # Whether a bucket's gradients are complete as soon as each weight has one.
    sends_early: bool
    # The arguments whose gradients stay with the trainer.
    deferred: list[int]
    # The layers of batch normalization that the script's own pass reaches, unless it reaches all.
    layers: list[int] | None
    # The sum of earlier passes to add, and the id under which to keep the new sum instead of sending it.
    held: int | None = None
    hold_as: int | None = None


@dataclass
class Settle(Message):
    held: int


@dataclass
class Operate(Message):
    """Applies an operator of PyTorch to the request's tensors, and keeps the results. The blob has its other arguments. It has no reply."""

    name: str


@dataclass
class FetchShard(Message):
    key: int


@dataclass
class Invite(Message):
    """Opens a rendezvous for a lane."""


@dataclass
class OpenLane(Message):
    edge: int | None
    invitation: str
    rank: int


Task = RunTrial | Probe | Forward | Backward | Settle | Operate | FetchShard | Invite | OpenLane

# From the script


@dataclass
class Route(Message):
    """A trainer's place in a chain. An edge of None is the script above, or nothing below."""

    # Each packet of one exchange has it.
    token: int = -1
    up: int | None = None
    down: int | None = None
    has_lane_up: bool = False
    has_lane_down: bool = False


@dataclass
class Allocation(Message):
    """Gives a tensor new memory."""

    key: int
    is_parameter: bool
    form: Form


@dataclass
class Freed(Message):
    # One of "tensor", "bucket", "module", "graph", "shard" and "held".
    store: str
    key: int


@dataclass
class Request(Message):
    id: int
    task: Task
    route: Route = field(default_factory=Route)
    # Whether the packets to and from the script may take their lane.
    by_lane: bool = False
    freed: list[Freed] = field(default_factory=list)
    allocations: list[Allocation] = field(default_factory=list)
    new_buckets: list[BucketForm] = field(default_factory=list)
    # The buckets that follow in this order, and those to pass on. Only in a forward pass do they come along the route.
    arriving: list[int] = field(default_factory=list)
    relayed: list[int] = field(default_factory=list)
    # The place and the key of each shard among its tensors.
    shards: list[list[int]] = field(default_factory=list)


@dataclass
class WeightPiece(Message):
    """The packet has the values, which may be casts, and then their indices unless they are all."""

    token: int


@dataclass
class Import(Message):
    names: list[str]


# The results


@dataclass
class TrialResult(Message):
    """The reply has the folded outputs of each part."""

    verdict: Verdict
    parts: list[Summary]


@dataclass
class Computed(Message):
    """The reply has the outputs that are not deferred, and then any running statistics of its own."""

    # A steady part has only the id of a summary that was sent before. A summary with the id 0 replaces all earlier ones.
    summary: Summary | None
    summary_id: int | None
    denominators: list[float]
    shapes: list[list[int]]
    is_compiled: bool


@dataclass
class Differentiated(Message):
    """The reply has the gradients of the arguments at `places`. Those at `deferred` have stayed."""

    places: list[int]
    deferred: list[int]


@dataclass
class Invitation(Message):
    text: str


@dataclass
class Failure(Message):
    # "doubt", "passing doubt", "error", "memory", "unfit" if the module does not load, "broken" if the chain has lost a member, or "fatal".
    kind: str
    reason: str = ""


Result = TrialResult | Computed | Differentiated | Invitation | Failure | None

# From a trainer


@dataclass
class Hello(Message):
    release: str
    environment: str
    machine: str
    has_gpu: bool


@dataclass
class EdgeChange(Message):
    edge: int
    is_open: bool


@dataclass
class Reply(Message):
    id: int
    result: Result
    # The time in which it has computed, and that in which it has waited for weights or for its chain.
    seconds: float
    waiting_seconds: float


@dataclass
class Shards(Message):
    keys: list[int]


@dataclass
class GradientPiece(Message):
    """The packet has the values, and then the indices of their rows if the other rows are 0."""

    request: int
    token: int
    bucket: int
    index: int
    # The bucket's tensors that have a gradient, unless all do.
    members: list[int] | None


@dataclass
class GradientsEnd(Message):
    """Tells the trainer above that the sums are complete."""

    token: int
