"""What the clients have seen, and the checker of that history.

Each write has a unique number, so the final list shows the only order in which the appends can have happened. The history of a list is
linearisable exactly if the reads and real time agree with that order. No search is needed.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum


class Outcome(Enum):
    ACKNOWLEDGED = "acknowledged"
    # It has certainly not been executed.
    REJECTED = "rejected"
    # It may take effect at any time after its start, or never.
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class Write:
    """An append or a transfer. Times are seconds since the clients began."""

    number: int
    outcome: Outcome
    start: float
    end: float
    via: str = ""

    def __str__(self) -> str:
        return f"the {self.outcome.value} write of {self.number} ({self.start:.3f} to {self.end:.3f} s, via {self.via})"


@dataclass(frozen=True)
class Read:
    numbers: Sequence[int]
    start: float
    end: float
    via: str = ""

    def __str__(self) -> str:
        return f"the read of {len(self.numbers)} numbers ({self.start:.3f} to {self.end:.3f} s, via {self.via})"


@dataclass(frozen=True)
class Account:
    balance: int
    sent: Sequence[int]
    received: Sequence[int]


def repeated(numbers: Iterable[int]) -> list[int]:
    return [number for number, count in Counter(numbers).items() if count > 1]


def check_effects(writes: Sequence[Write], stored: Sequence[int]) -> Iterator[str]:
    present = set(stored)
    yield from (f"{number} is stored more than once" for number in repeated(stored))
    yield from (f"{number} was never written" for number in sorted(present - {write.number for write in writes}))
    for write in writes:
        if write.outcome is Outcome.ACKNOWLEDGED and write.number not in present:
            yield f"{write} is lost"
        if write.outcome is Outcome.REJECTED and write.number in present:
            yield f"{write} has taken effect"


def check_real_time(writes: Sequence[Write], reads: Sequence[Read], final: Sequence[int]) -> Iterator[str]:
    """No operation may end before the start of one that precedes it in the order of the final list."""
    positions = {number: position for position, number in enumerate(final)}
    # A read of N numbers comes after the append at position N - 1, and before that at N. Among equal reads any order is valid, and
    # the sort by start finds no conflict between them.
    ranked: list[tuple[float, Write | Read]] = [(len(read.numbers) - 0.5, read) for read in reads]
    ranked += [(positions[write.number], write) for write in writes if write.number in positions]
    started_last: Write | Read | None = None
    for _, operation in sorted(ranked, key=lambda each: (each[0], each[1].start)):
        end = math.inf if isinstance(operation, Write) and operation.outcome is Outcome.UNKNOWN else operation.end
        if started_last and end < started_last.start:
            yield f"{operation} is ordered after {started_last}, which began after its end"
        if not started_last or operation.start > started_last.start:
            started_last = operation


def check_list(writes: Sequence[Write], reads: Sequence[Read], final: Sequence[int]) -> list[str]:
    """The violations in the history of one list. `final` was read after all these operations."""
    violations = list(check_effects(writes, final))
    violations += [f"{read} is no prefix of the final list" for read in reads if list(read.numbers) != list(final[: len(read.numbers)])]
    # The order is defined only if all of the above holds.
    return violations or list(check_real_time(writes, reads, final))


def unmatched(accounts: Sequence[Account]) -> set[int]:
    """The transfers that only one side has recorded."""
    return {number for account in accounts for number in account.sent} ^ {number for account in accounts for number in account.received}


def check_accounts(transfers: Sequence[Write], accounts: Sequence[Account]) -> list[str]:
    """The violations among accounts that began with nothing. All messages must have had time to arrive."""
    total = sum(account.balance for account in accounts)
    received = [number for account in accounts for number in account.received]
    return [
        *([f"the sum is {total} instead of 0"] if total else []),
        *check_effects(transfers, [number for account in accounts for number in account.sent]),
        *(f"{number} was credited more than once" for number in repeated(received)),
        *(f"{number} was {'credited but not debited' if number in received else 'debited but not credited'}" for number in sorted(unmatched(accounts))),
    ]
