"""What the sites of a script share: its trainers, its table of tensors, and the calls that may still be needed."""

import collections
import weakref
from dataclasses import dataclass, field

from ...compat.torch_calls import never_compiled
from .accumulation import Accumulation
from .call import DividedCall
from .chains import Chains
from .deferred import Deferred
from .link import Link
from .row_operators import dispatch
from .trainers import RemoteTrainer, Trainers
from .weights import TensorTable

# A second backward pass is possible for this many calls after their first.
_KEPT_CALLS = 4


@dataclass
class Host:
    """What all sites share."""

    link: Link
    trainers: Trainers
    # With `--trainers`, the number of those besides the script. All calls are then divided equally.
    forced: int | None
    has_local_batch_norm: bool
    table: TensorTable = field(default_factory=TensorTable)
    finished: list[DividedCall] = field(default_factory=list)
    # The latest calls of each site.
    latest: dict[int, collections.deque[weakref.ref[DividedCall]]] = field(default_factory=dict)
    told: set[str] = field(default_factory=set)
    has_waited: bool = False
    accumulation: Accumulation = field(default_factory=Accumulation)

    def __post_init__(self) -> None:
        self.chains = Chains(self.link, self.forced is not None, self.tell)
        Deferred.dispatch = staticmethod(never_compiled(dispatch))

    def tell(self, line: str, topic: str | None = None) -> None:
        if (topic or line) not in self.told:
            self.told.add(topic or line)
            self.link.say(line)

    def live_trainers(self) -> list[RemoteTrainer]:
        """With `--trainers`, the first call waits for them."""
        if self.forced is not None and not self.has_waited:
            self.link.wait_until(lambda: self.link.is_wait_over or len(self.trainers.live()) >= (self.forced or 0))
            self.has_waited = True
        trainers = self.trainers.live()
        freed = [self.table.freed.pop() for _ in range(len(self.table.freed))]
        for trainer in trainers:
            trainer.freed += freed
        return trainers

    def note_outputs(self, site: int, call: DividedCall) -> None:
        """An output that the script keeps through later calls is going to be read, and must not depend on a trainer until then."""
        self.latest.setdefault(site, collections.deque()).append(weakref.ref(call))
        # A finished call holds its arguments, which may be the outputs of another.
        _fetch_outputs(self.latest[site], leaving=_KEPT_CALLS + 2)

    def fetch_outputs(self) -> None:
        for calls in self.latest.values():
            _fetch_outputs(calls, leaving=0)

    def finish(self, call: DividedCall) -> None:
        if call not in self.finished:
            self.finished.append(call)
        for earlier in self.finished:
            earlier.drop_copies()

    def release_finished(self) -> None:
        for call in self.finished[:-_KEPT_CALLS]:
            if not call.is_needed():
                self.finished.remove(call)
                call.release()


def _fetch_outputs(calls: collections.deque[weakref.ref[DividedCall]], leaving: int) -> None:
    while len(calls) > leaving:
        if (call := calls.popleft()()) is not None:
            call.fetch_outputs()
