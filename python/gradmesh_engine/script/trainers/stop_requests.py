"""Decides whether the stop of a script counts, if the script may have judged an asynchronous job by stale weights."""

from dataclasses import dataclass

from .replica_age import ReplicaAge


@dataclass
class _Series:
    """Requests to stop that have followed each other without a break, beginning with one on stale weights."""

    latest_step: int
    # A longer gap means that the script has had its patience back in between.
    longest_gap: int
    # By this step, the script has had as long to improve on the job's weights as it had taken to run out of patience.
    earliest_stop: int
    receptions: int


class StopRequests:
    """A script that skips steps validates the same weights again and again, and so runs out of patience while the job improves.

    Its count stays too high until a validation improves, so the requests that follow are no better than the first. They count once the
    script has kept making them with newer weights. The other trainers have counts of their own, and can stop the job meanwhile.
    """

    def __init__(self, age: ReplicaAge) -> None:
        self._age = age
        self._series: _Series | None = None

    def counts(self, step: int, job_step: int) -> bool:
        """Call it for each request, with the steps that the script and the job have reached."""
        age, series = self._age, self._series
        if series is not None and step - series.latest_step <= series.longest_gap:
            if step > series.latest_step:
                series.latest_step, series.longest_gap = step, step - series.latest_step
            return step >= series.earliest_stop and (age.receptions > series.receptions or not age.is_stale)
        self._series = _Series(step, age.steps - 1, max(step, job_step) + age.steps, age.receptions) if age.is_stale else None
        return self._series is None
