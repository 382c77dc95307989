"""The model of steps and their tries: the rules W1, W6, W7, W10, W13, W14 and W16 to W18.

An attempt that has been replaced may log its events late. So a fact binds only the operations that were called after it was seen.
"""

import re
from collections import defaultdict
from itertools import combinations

from .history import Attempt, Call, History, Try, require
from .scenario import KINDS, MIGRATED, Json, Released

PROTOCOL_WORDS = re.compile(r"/\.funk|Internal Server Error|failed with \d{3}")
# The message of the interpreters' groups of errors.
GROUP = "branches have failed"


class Steps:
    def __init__(self, scenario: Json, history: History, released: Released) -> None:
        self.has_old_sdk, self.has_versions = released.sdk, scenario.get("variant") != "unversioned"
        self.kind, self.has_limit, self.history = KINDS[scenario["kind"]], "attempts" in scenario, history
        self.calls = [call for attempt in history.attempts.values() for call in attempt.calls]
        orders = (event for event in history.committed if event["type"] == "order")
        self.resumes = [order["at"] for order in orders if ("resume", True) in zip(order["do"], order["replies"], strict=True)]
        # By scope and name.
        self.tries = defaultdict[tuple[str | None, str], list[Try]](list)
        for each in history.tries.values():
            self.tries[each.call.attempt.scope, each.step["name"]].append(each)
        # The tries whose results the job has seen.
        self.stored = set[Try]()

    def check(self, is_undisturbed: bool) -> None:
        self.check_results()
        self.check_errors()
        if not self.has_old_sdk:
            self.check_copies()
            self.check_reasons()
            self.check_losers()
        self.check_handled_errors()
        self.check_resumed_errors()
        self.check_ids()
        self.check_changes()
        if self.has_versions:
            self.check_versions()
        for tries in self.tries.values():
            if all(each.number for each in tries):
                self.check_numbers(tries, is_undisturbed)

    def check_results(self) -> None:
        for call in self.calls:
            if not call.outcome or "error" in call.outcome:
                continue
            name = call.outcome.get("winner") or call.name
            if all(step["name"] != name for step in call.steps):
                continue
            token, _, migrated = call.outcome["value"].partition(MIGRATED)
            tries = self.tries[call.attempt.scope, name]
            source = next((each for each in tries if each.token == token and each.how == "return"), None)
            require(source, "replay", f"no try of {name} has returned {token}")
            assert source
            self.stored.add(source)
            require(len(self.stored & {*tries}) == 1, "replay", f"{name} has had two results")
            for each in tries:
                require(each.call.at < call.outcome["at"], "replay", f"{each} has run although the step had a result")
            writer, reader = source.call.attempt, call.attempt
            if reader.version is not None and self.has_versions:
                require(writer.release <= reader.release, "versions", f"older code has read the result of {source}")
                is_migrated = writer.release < reader.release and "migrate" in source.step
                require(migrated == (str(writer.release) if is_migrated else ""), "versions", f"the result of {source} was read as {call.outcome['value']}")

    def check_errors(self) -> None:
        """A job sees only the errors of its own actions, and with a policy only the last one."""
        for call in self.calls:
            if not call.outcome or (error := call.outcome.get("error")) is None:
                continue
            tries = [each for step in call.steps for each in self.tries[call.attempt.scope, step["name"]]]
            if error == "timeout":
                require(any("timeout" in step for step in call.steps), "errors", f"{call.name} has timed out without a timeout")
            elif error == "conflict":
                require(any(each.has_read for each in tries), "errors", f"{call.name} has had a conflict without a read")
            else:
                source = next((each for each in tries if each.token == error and each.how in ("throw", "give_up")), None)
                require(source, "errors", f"no try of {call.name} has thrown {error!r}")
                assert source
                require(call.outcome["gives_up"] == (source.how == "give_up"), "errors", f"the error of {source} has changed its class")
                is_last = source.how == "give_up" or source.number is None or source.number >= _limit(source.step)
                require(is_last, "tries", f"the job has seen the error of {source}, which was to be retried")

    def check_copies(self) -> None:
        for event in self.history.of_type("outcome"):
            require(not event.get("is_original"), "copies", f"event {event['at']} has an error with details that no replay can have")

    def check_reasons(self) -> None:
        """The reason of a failure is the job's own error. A group names its members."""
        groups = defaultdict[str, list[str]](list)
        for event in self.history.of_type("raise"):
            if event["name"] and (outcome := self.history.call_at[event["at"]].outcome):
                groups[event["attempt"]] += {outcome["error"]} & self.history.tries.keys()
        for reason in (event["reason"] for event in self.history.of_type("begun")):
            require(not PROTOCOL_WORDS.search(reason), "reasons", f"the reason {reason!r} has words of the protocol")
            is_complete = any(all(error in reason for error in errors) for errors in groups.values())
            require(GROUP not in reason or is_complete, "reasons", f"the reason {reason!r} lacks a member of its group")

    def check_handled_errors(self) -> None:
        raised = [(event["at"], _use(self.history.call_at[event["at"]])) for event in self.history.of_type("raise") if event["name"]]
        for call in self.calls:
            if not call.outcome or "error" not in call.outcome or (stored_at := _stored_at(call)) is None:
                continue
            if _is_retried_at_once(call, stored_at):
                continue
            for later in self.calls:
                if later.at < stored_at or _use(later) != _use(call):
                    continue
                seen_at = later.outcome["at"] if later.outcome else len(self.history.events)
                # An error that ends an attempt is deleted.
                if any(call.at < at < seen_at and use == _use(call) for at, use in raised):
                    continue
                if self._may_be_open(call, seen_at):
                    continue
                require(not later.tries, "replay", f"{call.name} has run again after the job had handled its error {call.outcome['error']}")
                for field in ("error",) if self.has_old_sdk else ("error", "class"):
                    is_same = not later.outcome or later.outcome.get(field) == call.outcome[field]
                    require(is_same, "replay", f"the events {call.outcome['at']} and {seen_at} differ in `{field}`")

    def _may_be_open(self, call: Call, before: int) -> bool:
        """W14: whether the job was resumed while the call's error was of a last try, and no new step had followed it."""
        assert call.outcome
        resumed_at = next((at for at in self.resumes if call.at < at < before), None)
        if resumed_at is None or not any("attempts" in step for step in call.steps):
            return False
        own = [other for other in self.calls if other.attempt.scope == call.attempt.scope]
        earlier = {other.name for other in own if other.at < call.outcome["at"]}
        return not any(other.name not in earlier and each.step["op"] == "step" and each.at < resumed_at for other in own for each in other.tries)

    def check_resumed_errors(self) -> None:
        """W14: resuming deletes the error that has ended the job, and those of other last tries after which the job has done nothing."""
        # Otherwise an abort or a crash may have ended the job, before its last attempt could report its error.
        if self.kind.handles_failures or self.has_limit:
            return
        for resumed_at in self.resumes:
            before = self.history.events[:resumed_at]
            raised = [self.history.call_at[event["at"]] for event in before if event["type"] == "raise" and event["name"]]
            acted_at = max((event["at"] for event in before if event["type"] in ("call", "commit", "write")), default=0)
            last_tries = (each for each in self.history.tries.values() if acted_at < each.at < resumed_at and "attempts" in each.step)
            ended = {call.outcome["error"] for call in raised[-1:] if call.outcome and not self.history.may_have_acted_on(call)}
            open_errors = {each.token for each in last_tries} | ended
            for call in self.calls:
                error = call.outcome.get("error") if call.outcome and call.at > resumed_at else None
                require(error not in open_errors & self.history.tries.keys(), "replay", f"the open error {error} was replayed after the job was resumed")

    def check_ids(self) -> None:
        owners = dict[str, tuple[str | None, str]]()
        for step, tries in self.tries.items():
            ids = {each.id for each in tries if each.id}
            require(len(ids) <= 1, "ids", f"{step[1]} has had the ids {sorted(ids)}")
            require(all(owners.setdefault(id, step) == step for id in ids), "ids", f"{step[1]} has the id of another step")
        # A later commit proves that the attempt was current when it read.
        current = {event["attempt"] for event in self.history.committed if event["type"] == "open"}
        for event in self.history.of_type("begun"):
            for name, id in event["ids"].items() if event["attempt"] in current and event["run"] else ():
                for each in self.tries.get((event["run"], name), ()):
                    require(id == each.id or (id is None and each.at > event["at"]), "ids", f"`begun` has returned {id} for {each}")
                was_called = any(call.attempt.scope == event["run"] and step["name"] == name for call in self.calls for step in call.steps)
                require(id is None or was_called or not self.kind.marks_steps, "ids", f"`begun` has returned an id for {name}, which was never called")

    def check_changes(self) -> None:
        for tries in self.tries.values():
            finished = {each for each in tries if self._has_committed_its_end(each)} | (self.stored & {*tries})
            require(len(finished) <= 1, "atomicity", f"the changes or results of these were all committed: {sorted(map(str, finished))}")
        counters = defaultdict[object, list[int | None]](list)
        for event in self.history.committed:
            if "count" in event:
                counters[self.history.counter(event)].append(event["count"])
        for counts in counters.values():
            require(all(count in (None, number) for number, count in enumerate(counts)), "atomicity", f"the committed increments have read {counts}")

    def check_losers(self) -> None:
        """W8: a race discards the changes of the steps that lose."""
        for call in self.calls:
            if call.operation["op"] == "race" and call.outcome and "error" not in call.outcome:
                losers = (each for step in call.steps if step["name"] != call.outcome.get("winner") for each in self.tries[call.attempt.scope, step["name"]])
                for each in losers:
                    require(not self._has_committed_its_end(each), "atomicity", f"the changes of {each} were committed, which has lost its race")

    def _has_committed_its_end(self, each: Try) -> bool:
        """Checks each transaction of a try, and returns whether the ledger has the one that belongs to its result."""
        found = set[bool]()
        for event in each.events:
            if event["type"] == "write":
                found.add(event["entry"] in self.history.entries)
                require(len(found) == 1, "atomicity", f"a part of the changes of {each} was committed")
            elif event["type"] == "committed":
                require(False not in found, "atomicity", f"a commit of {each} was lost")
                found.clear()
        if each.events and [event["type"] for event in each.events if event["type"] != "end"][-1:] == ["commit"]:
            return False
        require(True not in found or each.how == "return", "atomicity", f"the changes of {each} were committed, which has not returned")
        require(False not in found or each not in self.stored, "atomicity", f"the result of {each} was stored without its changes")
        return True in found

    def check_versions(self) -> None:
        attempts = self.history.attempts
        for opened in self.history.committed:
            if opened["type"] != "open":
                continue
            first = attempts[opened["attempt"]]
            own = [attempt for attempt in attempts.values() if attempt.scope == opened["entry"] and attempt.version is not None]
            require(all((attempt.version or 1) <= attempt.release for attempt in own), "versions", f"older code has continued {opened['entry']}")
            if opened["is_failure"]:
                continue
            require(all(attempt.version == (first.version or 1) for attempt in own), "versions", f"the version of {opened['entry']} has changed")
            # An earlier attempt may have stored the version with the beginning of its first step.
            releases = {attempt.release for attempt in attempts.values() if attempt.start <= first.start}
            require(first.version in (None, *releases), "versions", f"{opened['entry']} has a version under which it has not begun")

    def check_numbers(self, tries: list[Try], is_undisturbed: bool) -> None:
        numbers = {each: each.number or 0 for each in tries}
        for earlier, later in combinations(tries, 2):
            if earlier.call.attempt is later.call.attempt:
                require(numbers[earlier] < numbers[later], "tries", f"{later} has not got a higher number than {earlier}")
            elif earlier.at < later.call.at:
                require(numbers[earlier] <= numbers[later], "tries", f"{later} has a lower number than {earlier}")
                is_cut = earlier.call.operation["op"] == "race" or self._resumes_before(later) or _has_ended_hanging(earlier.call.attempt)
                require(not is_undisturbed or is_cut or numbers[earlier] < numbers[later], "tries", f"{later} repeats {earlier} without a crash")
        for each in tries:
            failed = [numbers[other] for other in tries if other.how in ("throw", "give_up") or other.has_read]
            require("timeout" in each.step or numbers[each] - 1 in (0, *failed), "tries", f"the number of {each} has risen without an error")
            if "attempts" in each.step:
                # The policy begins anew after the job has seen its last error, and when the job is resumed.
                own = (call for call in self.calls if call.name == each.call.name and call.attempt.scope == each.call.attempt.scope)
                rounds = 1 + self._resumes_before(each) + sum(_may_have_ended(call, each.at) for call in own)
                require(numbers[each] <= rounds * _limit(each.step), "tries", f"{each} exceeds its policy")

    def _resumes_before(self, each: Try) -> int:
        return sum(at < each.at for at in self.resumes)


def _limit(step: Json) -> int:
    """The number of the try whose error the job sees first."""
    return int(min(step.get("attempts", 1), step.get("retry", step.get("attempts", 1))))


def _has_ended_hanging(attempt: Attempt) -> bool:
    """W17: a planned move cuts such an attempt off after its grace. That loses the errors which it has not stored yet (W6)."""
    return any(not call.outcome and each.how == "hang" for call in attempt.calls for each in call.tries)


def _may_have_ended(call: Call, before: int) -> bool:
    return call.outcome["at"] < before if call.outcome else bool(call.operation.get("unawaited")) and call.attempt.start < before


def _use(call: Call) -> tuple[str | None, str, int]:
    return call.attempt.scope, call.name, call.use


def _is_retried_at_once(call: Call, stored_at: int) -> bool:
    """W6: whether the attempt has repeated a failed step, without a failure, before another operation is known to have stored the error."""
    repeats = (other for other in call.attempt.calls if other.name == call.name and call.at < other.at < stored_at)
    return any("error" not in (other.outcome or {}) for other in repeats)


def _stored_at(call: Call) -> int | None:
    """W6: the position of the first event that proves that the call's error is stored. Only another operation stores it, not a repeat."""
    assert call.outcome
    later = [other for other in call.attempt.calls if other.at > call.outcome["at"] and other.name != call.name]
    # An update needs no commit before its action.
    begun = [each.at for other in later for each in other.tries if each.step["op"] == "step"]
    return min([*begun, *(other.outcome["at"] for other in later if other.outcome and "error" not in other.outcome)], default=None)
