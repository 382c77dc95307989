"""Judges the calls that the provider has recorded. The numbers are those of the examples' limit."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate

from ..commands import expect

CONCURRENCY, PER_KEY, COUNT = 10, 2, 50
# In seconds.
PERIOD = 5


@dataclass(frozen=True)
class Call:
    id: str
    tenant: str
    text: str
    # By `time.monotonic`, which all processes share.
    began: float
    ended: float


def without_repeated(calls: Sequence[Call]) -> list[Call]:
    """Leaves out all calls of the steps that a fault has cut off. A node that was paused may make its call after its successor has."""
    counts = Counter(call.id for call in calls)
    return [call for call in calls if counts[call.id] == 1]


def peak(calls: Sequence[Call]) -> int:
    changes = sorted(change for call in calls for change in ((call.began, 1), (call.ended, -1)))
    return max(accumulate(change for _, change in changes), default=0)


def expect_bounded(calls: Sequence[Call]) -> None:
    """None of these calls may belong to a try that was cut off."""
    expect(peak(calls) <= CONCURRENCY, f"the provider has had {peak(calls)} calls at once")
    for tenant in {call.tenant for call in calls}:
        own = peak([call for call in calls if call.tenant == tenant])
        expect(own <= PER_KEY, f"the provider has had {own} calls of {tenant} at once")
    # A call may arrive in a later window than its try has begun in. That try was running at the window's start, so there are at most CONCURRENCY such calls.
    times = sorted(call.began for call in calls)
    for periods in range(1, len(times) // COUNT + 1):
        allowed = periods * COUNT + CONCURRENCY
        for first, last in zip(times, times[allowed:], strict=False):
            expect(last - first >= periods * PERIOD, f"the provider has had {allowed + 1} calls in {last - first:.2f} s")


def use_of_concurrency(calls: Sequence[Call], queued_at: float) -> float:
    """The share of the places that was in use, from when all calls were queued until too few tenants were left to fill them."""
    end = sorted(call.began for call in calls)[-2 * CONCURRENCY]
    expect(end - queued_at > PERIOD, "the backlog has ended too soon to be measured")
    busy = sum(max(0, min(call.ended, end) - max(call.began, queued_at)) for call in calls)
    return busy / (CONCURRENCY * (end - queued_at))


def use_of_rate(calls: Sequence[Call], queued_at: float) -> float:
    """The period, divided by the mean time for COUNT calls. Unlike a count in a fixed time, this does not depend on where the bursts fall."""
    times = sorted(call.began for call in calls)
    spans = [last - first for first, last in zip(times, times[COUNT:], strict=False) if first + PERIOD > queued_at]
    expect(len(spans) >= COUNT, "the backlog has ended too soon to be measured")
    return PERIOD * len(spans) / sum(spans)
