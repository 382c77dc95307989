"""The checker accepts valid histories, and rejects each kind of violation."""

import itertools
import unittest
from collections.abc import Sequence
from random import Random

from .history import Account, Outcome, Read, Write, check_accounts, check_list

ACKNOWLEDGED, REJECTED, UNKNOWN = Outcome.ACKNOWLEDGED, Outcome.REJECTED, Outcome.UNKNOWN
FIRST, SECOND = Write(1, ACKNOWLEDGED, 0, 1), Write(2, ACKNOWLEDGED, 2, 3)


def is_linearisable(writes: Sequence[Write], reads: Sequence[Read], final: list[int]) -> bool:
    """Tries all orders of a history in which each write has taken effect."""

    def explains(order: Sequence[Write | Read]) -> bool:
        state = []
        for position, operation in enumerate(order):
            is_open = isinstance(operation, Write) and operation.outcome is UNKNOWN
            if not is_open and any(operation.end < earlier.start for earlier in order[:position]):
                return False
            if isinstance(operation, Write):
                state.append(operation.number)
            elif operation.numbers != state:
                return False
        return state == final

    operations: list[Write | Read] = [*writes, *reads]
    return any(map(explains, itertools.permutations(operations)))


class Checker(unittest.TestCase):
    def assert_finds(self, text: str, violations: list[str]) -> None:
        self.assertIn(text, "\n".join(violations))

    def test_concurrent_appends_have_any_order(self) -> None:
        self.assertEqual(check_list([FIRST, Write(2, ACKNOWLEDGED, 0, 3)], [Read([2], 0, 1), Read([2, 1], 4, 5)], [2, 1]), [])

    def test_an_unknown_append_may_take_effect_late_or_never(self) -> None:
        for final in [2], [2, 1]:
            self.assertEqual(check_list([Write(1, UNKNOWN, 0, 1), SECOND], [Read([2], 4, 5)], final), [])

    def test_a_lost_append(self) -> None:
        self.assert_finds("is lost", check_list([FIRST, SECOND], [], [2]))

    def test_a_repeated_append(self) -> None:
        self.assert_finds("more than once", check_list([FIRST], [], [1, 1]))

    def test_a_rejected_append_that_is_stored(self) -> None:
        self.assert_finds("has taken effect", check_list([Write(1, REJECTED, 0, 1)], [], [1]))

    def test_a_number_of_another_list(self) -> None:
        self.assert_finds("never written", check_list([FIRST], [], [1, 7]))

    def test_a_read_of_an_append_that_is_undone(self) -> None:
        self.assert_finds("no prefix", check_list([Write(1, UNKNOWN, 0, 1), SECOND], [Read([1], 1, 2)], [2]))

    def test_appends_against_real_time(self) -> None:
        self.assert_finds("ordered after", check_list([FIRST, SECOND], [], [2, 1]))

    def test_a_stale_read(self) -> None:
        self.assert_finds("ordered after", check_list([FIRST], [Read([], 2, 3)], [1]))

    def test_a_read_from_the_future(self) -> None:
        self.assert_finds("ordered after", check_list([SECOND], [Read([2], 0, 1)], [2]))

    def test_reads_that_go_back(self) -> None:
        self.assert_finds("ordered after", check_list([Write(1, UNKNOWN, 0, 9)], [Read([1], 1, 2), Read([], 3, 4)], [1]))

    def test_it_agrees_with_a_search_of_all_orders(self) -> None:
        random, verdicts = Random(1), set()

        def times() -> tuple[int, int]:
            return (start := random.randrange(6)), start + random.randrange(6)

        for _ in range(1_000):
            final = random.sample(range(3), 3)
            writes = [Write(number, random.choice([ACKNOWLEDGED, UNKNOWN]), *times()) for number in final]
            reads = [Read(final[: random.randrange(4)], *times()) for _ in range(2)]
            verdicts.add(expected := is_linearisable(writes, reads, final))
            self.assertEqual(not check_list(writes, reads, final), expected, (writes, reads, final))
        self.assertEqual(verdicts, {False, True})

    def test_a_complete_transfer(self) -> None:
        self.assertEqual(check_accounts([FIRST, Write(2, UNKNOWN, 0, 1)], [Account(-5, [1], []), Account(5, [], [1])]), [])

    def test_a_wrong_sum(self) -> None:
        self.assert_finds("the sum is 1", check_accounts([FIRST], [Account(-5, [1], []), Account(6, [], [1])]))

    def test_wrong_transfers_with_a_right_sum(self) -> None:
        violations = check_accounts([FIRST, SECOND], [Account(-10, [1, 2], []), Account(10, [], [1, 1])])
        self.assertEqual(violations, ["1 was credited more than once", "2 was debited but not credited"])
        self.assert_finds("is lost", check_accounts([FIRST], [Account(0, [], [])]))
        self.assert_finds("credited but not debited", check_accounts([], [Account(0, [], [1])]))


if __name__ == "__main__":
    unittest.main()
