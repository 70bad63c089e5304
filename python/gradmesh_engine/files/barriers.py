"""Under `mesh run`, makes the files that were written before `torch.distributed.barrier()` present on every node after it.

A rank that has written something says so in the process group's store. After the barrier, the group's first rank then creates a file that
training/torchrun/worker/rank-files.ts deletes once all nodes have the changes. A barrier without such writes costs one look into the store.
"""

import collections
import functools
import os
import time
import uuid
from collections.abc import Callable
from datetime import timedelta
from types import ModuleType
from typing import Any

from ..compat.writers import default_store
from .writes import Writes

# A barrier waits for what was only appended to a file at most this often, because a script may log and wait in every step.
_APPEND_INTERVAL_SECONDS = 10
_POLL_SECONDS = 0.01
# The ranks are stopped if a node is lost, so only a copy can take this long.
_COPY_TIMEOUT = timedelta(days=1)


def share_files_at_barriers(c10d: ModuleType, writes: Writes, folder: str) -> None:
    """Replaces `barrier` in the module `torch.distributed.distributed_c10d`."""
    original: Callable[..., Any] = c10d.barrier
    counts: collections.Counter[str] = collections.Counter()
    shared_at = -float("inf")

    @functools.wraps(original)
    def barrier(group: Any = None, async_op: bool = False, *args: Any, **kwargs: Any) -> Any:
        nonlocal shared_at
        wait = functools.partial(original, group, async_op, *args, **kwargs)
        if async_op or not c10d.is_initialized() or c10d.get_rank(group) < 0:
            return wait()
        ranks = ",".join(map(str, c10d.get_process_group_ranks(group or c10d.group.WORLD)))
        counts[ranks] += 1
        store, key = default_store(c10d), f"gradmesh/{uuid.uuid5(uuid.NAMESPACE_OID, ranks)}/{counts[ranks]}"
        has_appended = bool(writes.appended) and time.monotonic() - shared_at > _APPEND_INTERVAL_SECONDS
        if writes.paths or writes.has_started_program or has_appended:
            # Unlike `set`, this returns only when the store has the key.
            store.add(key, 1)
        wait()
        if store.check([key]):
            if c10d.get_rank(group) == 0:
                _wait_for_nodes(folder)
                store.add(f"{key}/done", 1)
            store.wait([f"{key}/done"], _COPY_TIMEOUT)
            writes.clear()
            shared_at = time.monotonic()
        # The rank that hosts the store must not exit while others still ask it.
        return wait()

    c10d.barrier = barrier  # type: ignore[attr-defined]


def _wait_for_nodes(folder: str) -> None:
    request = os.path.join(folder, uuid.uuid4().hex)
    open(request, "x").close()
    while os.path.exists(request):
        time.sleep(_POLL_SECONDS)
