"""What the process sends to its node: the replies to requests, and its own calls and notices. It is part of the schema; see protocol.py."""

from typing import Any, Literal, NotRequired, TypedDict

from .protocol import Arena, ModuleArgument, Number, TensorEntry


class Empty(TypedDict):
    """A reply without a result, or a call without an argument."""


# The model and its data


class StateTensor(TypedDict):
    """A tensor in the flat state of a file's optimizer."""

    key: str
    parameter: NotRequired[str]
    shape: list[int]
    offset: int


class Size(TypedDict):
    trained: int
    trainedBytes: int
    frozenBytes: int


class ModelSizes(TypedDict):
    """See the type of this name in training/spec/parts.ts."""

    whole: Size
    blocks: int
    block: Size
    outside: Size
    stages: NotRequired[list[Size]]
    sampleBytes: int


class TensorSpec(TypedDict):
    name: str
    type: Literal["float32", "int32"]
    shape: list[int]


class ScriptLoop(TypedDict):
    """What a script has passed to `job.epochs`, and what its loader is like."""

    epochs: int
    maxSteps: int | None
    batchSize: int
    isStream: bool
    # Whether a position in an epoch can be reached only by reading all samples before it.
    seeksSlowly: NotRequired[bool]
    ranks: NotRequired[int]
    # With `--balance`, a trainer's share of a step is a multiple of this many samples.
    groupSize: NotRequired[int]
    # The number of a step's batches, if they stay whole on up to that many trainers.
    wholeBatches: NotRequired[int]


class OwnDataInfo(TypedDict):
    """What the process has found in the datasets. The shapes are those of the first batch, if it has computed one."""

    count: int
    testCount: int
    digest: str
    # Whether the file's sampler chooses the order. A training sample's id is then its position in the epoch.
    hasSampler: NotRequired[bool]
    script: NotRequired[ScriptLoop]
    inputs: list[TensorSpec]
    labels: TensorSpec | None
    classes: int


class SchedulerInfo(TypedDict):
    name: str
    # It is `step` or `epoch`.
    interval: str


class Pipes(TypedDict):
    """The process's descriptors of the channel for blocking calls."""

    pid: int
    pipes: list[int]


class ModelSignature(TypedDict):
    """What a trainer compares with the module that was checked, besides the layout."""

    frozen: list[str]
    frozenSum: Number
    # If the job splits the model: a hash of the whole model's tensors, which is the same for all parts.
    whole: str | None


GradientType = Literal["float32", "bfloat16", "float16"]


class GradientForm(TypedDict):
    type: GradientType
    mayBeSparse: bool


class ModuleDescription(ModelSignature, Pipes):
    parameters: list[TensorEntry]
    statistics: list[TensorEntry]
    # The submitting node measures a model that is split.
    sizes: NotRequired[ModelSizes]
    buckets: list[int]
    gradientForms: NotRequired[list[GradientForm]]
    # Only the process that checks the job computes them.
    frozenValues: NotRequired[dict[str, str] | None]
    # What a script has set in its attached objects, for the manifests of its checkpoints.
    hyperparameters: NotRequired[dict[str, str] | None]
    # The size of the state of the file's optimizer, if the file has one.
    optimizerSize: int | None
    optimizerTensors: NotRequired[list[StateTensor] | None]
    optimizerName: str | None
    # The highest learning rate of that optimizer at the start, unless it chooses its own rates.
    optimizerRate: float | None
    scheduler: SchedulerInfo | None
    # What the check has found out about the module. The node only passes the text on.
    findings: NotRequired[str]
    # The frozen parameters that the module changes itself, which are among the `statistics`.
    updated: list[str]
    sumsLoss: bool
    # Why several trainers would not give the result of a plain loop over a model's file.
    differences: NotRequired[list[str]]
    # The kind of its batch normalization, if that can be synchronized.
    batchNorm: NotRequired[Literal["plain", "synchronized"] | None]
    # Whether a script has a `GradScaler`, which skips the steps that overflow.
    scalesLoss: NotRequired[bool]
    hasMetrics: bool
    resident: bool
    isOnGpu: bool
    summary: list[str]
    notes: list[str]
    data: NotRequired[OwnDataInfo]
    # The process's descriptor of the file with the initial values.
    initial: int


class TooLarge(TypedDict):
    """The module has more than the plan's `maxParameters`, so it was not built."""

    isLarge: bool


class InferenceDescription(TypedDict):
    data: NotRequired[OwnDataInfo]


class Descriptions(TypedDict):
    """The reply to `open` in each mode."""

    train: ModuleDescription
    simulate: ModuleDescription
    check: ModuleDescription | TooLarge
    infer: InferenceDescription


class LoopDescription(TypedDict):
    """For a pipeline, it is also part of the reply to `open` on the submitting node."""

    data: OwnDataInfo
    # What the other trainers need to know. The node only passes the text on.
    findings: str
    summary: list[str]
    notes: list[str]


# Steps and results


class SentScore(TypedDict):
    name: str
    value: Number
    higherIsBetter: bool
    step: int


class SentDecisions(TypedDict):
    """See `ScriptDecisions` in training/engines/engine.ts."""

    step: int
    epoch: int
    hasStopped: bool
    emptySteps: int
    askedForMain: bool
    awaitsMerge: NotRequired[bool]
    validationState: NotRequired[str]
    score: SentScore | None


class CopiedBytes(TypedDict):
    toDevice: int
    fromDevice: int


class ProbedPass(TypedDict):
    """Both values have the weight with which they would enter a step's sum."""

    loss: Number
    # Projections of the whole model's gradient.
    gradient: list[Number]


class Probe(TypedDict):
    """What a script has computed for a `ProbeRequest`, with constant noise."""

    samples: int
    # A checksum of those samples.
    batch: int
    passes: list[ProbedPass]
    # The values of each setting of the optimizers, over all their groups.
    settings: dict[str, list[Number]]
    # The numbers in the script's variables, and a checksum of those that PyTorch's operators were given.
    variables: dict[str, Number]
    constants: int
    platform: str
    # The significant bits of the least precise type in the computation.
    bits: int
    # The script's own generators from which it has drawn.
    generators: list[str]
    # Whether an operator has kept its random numbers, and whether a fused one has run without its dropout.
    keepsRandom: bool
    skipsDropout: bool
    # Whether a package that the script uses has other code than the job's, which the user has not accepted.
    hasOtherCode: bool
    phases: int


class Status(TypedDict, total=False):
    """What a reply reports besides its result. Only a script has a `rate` and `decisions`."""

    copied: CopiedBytes
    rate: float | None
    decisions: SentDecisions
    # How long a stage has waited for the others.
    waitMs: float
    # The answer to a `ProbeRequest`, or why there is none. A script that is not checked has neither.
    probe: Probe
    probeObstacle: str


class Waits(TypedDict):
    """How long the process has waited for its loader and its files since the previous step."""

    dataMs: float
    saveMs: float
    # The part of those two that is not in `computeMs`.
    beforeStepMs: float


class ScriptTimes(TypedDict):
    """The milliseconds that a script's own code has taken."""

    # For each micro-batch of the step: its samples, those of the batch from which it was cut, and its time.
    passes: list[tuple[int, int, float]]
    # For each trial that was timed: its samples and its time.
    trials: NotRequired[list[tuple[int, float]]]
    # For the micro-batches whose lengths are known: their samples, and the time that those would take with the padding of whole batches.
    padded: NotRequired[tuple[int, float]]
    # The time outside the inner loop since the script has started.
    outsideMs: float


class StepReply(Status):
    """See `Outcome` in training/engines/engine.ts."""

    lossSum: Number
    denominator: float
    labelCount: NotRequired[float]
    correct: int | None
    computeMs: float
    waits: NotRequired[Waits]
    times: NotRequired[ScriptTimes]
    overflow: NotRequired[bool]


class GroupReply(Status, total=False):
    """It has the `problem`, or else the `value` of a call that returns one."""

    value: Any
    problem: str


class GroupProbe(TypedDict):
    library: str
    buckets: list[tuple[int, int]] | None


class OpenedGroup(TypedDict):
    sum: list[float]
    # The paths of the pipes for the requests and the replies of the thread that sums during a step.
    pipes: list[str]


class SettleReply(TypedDict):
    hasEnded: bool


class DigestReply(Status):
    digest: str


class SquaresReply(TypedDict):
    squares: Number


class ExportReply(TypedDict):
    # The files next to the weights.
    files: NotRequired[list[str]]
    finalScore: NotRequired[SentScore | None]
    # Whether a script has begun another loop over epochs, for which it expects a new request `open`.
    hasNextStage: NotRequired[bool]
    # See `ScriptTimes`.
    outsideMs: NotRequired[float]


class LossSum(TypedDict):
    sum: Number
    denominator: float


class PredictReply(TypedDict):
    # Their values follow as the frame's raw bytes.
    tensors: list[TensorSpec]
    loss: NotRequired[LossSum]


class ArgumentsReply(TypedDict):
    arguments: list[ModuleArgument]


class Replies(TypedDict):
    """The reply to each request."""

    open: ModuleDescription | TooLarge | InferenceDescription
    start: Empty
    describe: LoopDescription
    locate: Status
    settle: SettleReply
    seek: Empty
    redeliver: Empty
    connect: Empty
    step: StepReply
    update: Status
    apply: Empty
    rate: Status
    download: Status
    digest: DigestReply
    evaluate: StepReply
    export: ExportReply
    metrics: dict[str, float]
    release: Empty
    group: GroupReply
    join: Empty
    squares: SquaresReply
    predict: PredictReply
    arguments: ArgumentsReply
    openRule: Pipes
    applyRule: Empty


# What the process sends while it works on a request


class Receive(TypedDict):
    part: int


class Send(Receive):
    wait: bool


class Resize(TypedDict):
    floats: int
    moving: int


class ClaimState(TypedDict):
    """Asks for an arena. The answer has its `place`, and says with `isWritten` whether it has the values with this digest already."""

    arena: Arena
    floats: int
    digest: str | None


class Agree(TypedDict):
    name: str
    value: Any


class SaveFiles(TypedDict):
    waits: NotRequired[bool]
    # It is set if the script has finished the code of this step.
    step: NotRequired[int]
    # It is set if the script is about to sum a value over the trainers in its code after this step.
    beforeSumOf: NotRequired[int]


FilesAction = Literal["start", "nextStage", "check", "checkFailure", "publish", "follow", "lead", "yield", "outside"]


class FilesCall(TypedDict):
    """A point at which the part of a script's files in the job may change."""

    action: FilesAction
    stage: int
    step: int
    made: dict[str, list[str]]


class Calls(TypedDict):
    """The argument of each call. The first four exchange raw bytes, and the others are answered with JSON."""

    allreduce: Empty
    # With local steps, `allreduce` covers only the trainers that have the same weights.
    allreduceJob: Empty
    send: Send
    receive: Receive
    resize: Resize
    claimState: ClaimState
    agree: Agree
    saveFiles: SaveFiles
    files: FilesCall
    sumGradients: Empty


class LogValues(TypedDict):
    step: int
    values: dict[str, Number]


class DeliveredGradient(TypedDict):
    """See `DeliveredGradient` in training/collectives/tensors/offers-core.ts."""

    index: int
    type: GradientType
    rows: NotRequired[int]


class LeadingImports(TypedDict):
    """What a spare for the script imports, and the cores on which it runs."""

    imports: list[str]
    cores: list[int]


class Notices(TypedDict):
    # The gradients from this offset on are complete.
    ready: int
    deliver: list[DeliveredGradient]
    # Some of the delivered gradients were not final.
    withdraw: Empty
    # A script has written the arena that it has claimed.
    stateWritten: Empty
    # A step has outdated the arenas of a script that shares its state.
    releaseState: Empty
    info: str
    warn: str
    # A script has written the trained model and these further files.
    saved: list[str]
    unsaved: list[str]
    logValues: LogValues
    # How the code that a script has imported differs from the main trainer's.
    otherCode: str
    leadingImports: LeadingImports
