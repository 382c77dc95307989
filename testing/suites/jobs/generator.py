"""Generates a scenario from a seed. Signals and events have few names, so that orders and waits meet."""

import itertools
import random
from collections.abc import Mapping
from typing import TypeVar

from .scenario import DEPLOY, ENDLESS, KINDS, LIMITS, RELEASES, UNBOUNDED, Block, Json, Released, all_operations, comes_to_rest, may_hang_for_ever, operations

T = TypeVar("T")

SIGNALS, EVENTS = ("a", "b", "c"), ("x", "y")
# The handler of a failure shares the job's waits, so it has other names.
HANDLER_SIGNALS, HANDLER_EVENTS = ("u",), ("z",)
# No other wait takes these, so that an edit does not shift the events of others.
EDITED_SIGNAL, EDITED_EVENT = "d", "post"
# The fields of an operation that name its counter: the entity's value, or a row.
COUNTERS: tuple[Json, ...] = ({}, {"row": "status"})
# In seconds. The effect `delay` lies between them.
TIMEOUTS = (0.05, 0.3)
# Steps without a key share one. The last key needs encoding in a URL.
KEYS = (None, "a", "ä &/")


class Generator:
    def __init__(self, seed: int, released: Released) -> None:
        self.random, self.released = random.Random(seed), released
        self.numbers = itertools.count(1)
        self.signals: tuple[str, ...] = SIGNALS
        self.events: tuple[str, ...] = EVENTS
        self.awaited = set[str]()
        self.has_deploy = released.owner or self.chance(0.35)
        # The released SDKs do not report a higher version, so the owner assumes one (W26).
        self.is_unversioned = self.has_deploy and not released.sdk and self.chance(0.35)
        # Reads are live after a deployment has changed the path, and beside an unawaited step they come in any order (W23).
        # So a program whose path depends on its reads has neither.
        self.follows_reads = not self.is_unversioned and self.chance(0.5)
        self.may_edit = self.has_deploy and not self.follows_reads
        # funk knows the changes outside steps only by their order and their content (W26).
        # So a deployment that edits a program with such changes leaves them alone, and only adds or only removes other operations.
        self.has_effects = not self.may_edit or self.chance(0.5)
        self.edited_releases = [self.random.choice(RELEASES)] if self.has_effects else RELEASES
        self.is_in_branch = self.is_in_handler = self.has_choice = self.has_unawaited = False
        self.takes_events = True

    def chance(self, share: float) -> bool:
        return self.random.random() < share

    def pick(self, weights: Mapping[T, float]) -> T:
        return self.random.choices(list(weights), list(weights.values()))[0]

    def name(self, prefix: str) -> str:
        return f"{prefix}{next(self.numbers)}"

    def some(self, names: tuple[str, ...], share: float) -> list[str]:
        return [name for name in names if self.chance(share)]

    def timeout(self, share: float) -> Json:
        return {"timeout": self.random.choice(TIMEOUTS)} if self.chance(share) else {}

    def plan(self, end: str) -> str:
        writes = self.pick({"": 4, "write": 3, "add": 2, "write commit": 0.5, "write commit add": 0.5})
        pause = self.pick({"": 5, "delay": 2, "hold": 2})
        last = "write" if pause and self.chance(0.3) else ""
        return " ".join(filter(None, [writes, pause, last, end]))

    def step(self, is_in_race: bool = False, failing: float = 0.35) -> Json:
        options: Json = {"migrate": True} if self.chance(0.4) else {}
        if self.chance(0.35):
            options["attempts"] = self.random.randint(1, 3)
        options |= self.timeout(0.15)
        if "attempts" in options and self.chance(0.3):
            options["retry"] = self.random.randint(1, 3)
        hangs = 4 if is_in_race or "timeout" in options else 0
        native = int(not self.released.sdk)
        ends = [self.pick({"throw": 4, "time_out": native, "cancel": native, "hang": hangs, "give_up": 0.5}) for _ in range(self.random.randint(1, 3) * self.chance(failing))]
        ends += ["return"] * (not ends or self.chance(0.8))
        return {"op": "step", "name": self.name("s"), "tries": [self.plan(end) for end in ends], **options}

    def unawaited_step(self) -> Json:
        ends = ["throw"] * self.pick({0: 1, 1: 2, 2: 1}) + ["return"]
        options = {"attempts": self.random.randint(1, 3)} if self.chance(0.3) else {}
        return {"op": "step", "name": self.name("s"), "tries": [self.pick({"": 2, "delay ": 1, "write ": 1}) + end for end in ends], "unawaited": True, **options}

    def sleep(self) -> Json:
        return {"op": "sleep", "name": self.name("p"), **self.timeout(1)}

    def child(self) -> Json:
        child = {"op": "child", "name": self.name("c"), **self.timeout(0.6)}
        # W26 checks no edit after an error. The handler of a failure starts a failed child anew in each attempt.
        if self.may_edit or self.is_in_handler:
            return child
        end = self.pick({"return": 3, "give_up": 1} | dict.fromkeys(ENDLESS, 0.7))
        return child | {"end": end} | ({"deadline": self.random.choice(TIMEOUTS)} if end in ENDLESS or self.chance(0.3) else {})

    def racing_children(self) -> Block:
        count = 0 if self.released.owner or self.released.sdk else self.pick({0: 6, 1: 3, 2: 1})
        return [{"op": "child", "name": self.name("c"), "end": self.random.choice(("return", "return", *ENDLESS)), **self.timeout(0.6)} for _ in range(count)]

    def add(self, counter: Json) -> Json:
        return {"op": "effect", "name": self.name("e"), "how": "add", **counter, **({"commits": True} if self.chance(0.25) else {})}

    def effect(self, may_read: bool) -> Block:
        # A call is refused if an edit has changed its place among the job's calls. Beside a running step it has no cause (W24).
        may_call = not (self.may_edit or self.has_unawaited or self.released.repeats_calls)
        how = self.pick({"write": 2, "send": 2, "call": 2 * may_call, "commit": 1, "add": 2 * (may_read and not self.has_unawaited)})
        effect = self.add(self.random.choice(COUNTERS)) if how == "add" else {"op": "effect", "name": self.name("e"), "how": how}
        # A call stores no read and no error (W24). Without a step before it, a crash could lead to another call in its place.
        return [self.step(failing=0), effect] if how == "call" and self.has_choice else [effect]

    def rewrite(self, depth: int, may_wait: bool) -> Block:
        # Without a slow step, hardly any order would come between the read and the write.
        first = {"op": "step", "name": self.name("s"), "tries": ["hold return"]} if self.chance(0.6) else self.step()
        # A further read would show the job the changes that it must not miss.
        body = [first, *(self.block(2, depth - 1, False, may_wait) if self.chance(0.5) else [])]
        rewrite = {"op": "rewrite", "name": self.name("e"), "body": body}
        if self.follows_reads and self.chance(0.6):
            rewrite |= {"body": body * self.chance(0.5), "again": [self.sleep()], **self.random.choice(COUNTERS)}
        return [rewrite]

    def branch(self, depth: int) -> Json:
        """Most branches change the counter that has chosen them, as a job does that stores its status."""
        counter = self.random.choice(COUNTERS)

        def block() -> Block:
            return [self.add(counter)] * self.chance(0.7) + self.block(2, depth - 1) + [self.sleep()] * self.chance(0.4)

        return {"op": "branch", "name": self.name("b"), **counter, "body": block(), "otherwise": block() * self.chance(0.6)}

    def loop(self) -> Json:
        """Its rounds do some work, and count it. One without steps commits its progress."""
        name, has_steps, has_pauses = self.name("l"), self.chance(0.7), self.chance(0.7)
        # The steps of a loop are named by a number or by an item.
        suffixes = self.random.choice(("012", "abc"))[: self.random.randint(2, 3)]
        rounds = []
        for suffix in suffixes:
            add = self.add({"row": name})
            if has_steps:
                work, pause = self.step(failing=0.15) | {"name": f"{name}-work-{suffix}"}, self.sleep() | {"name": f"{name}-pause-{suffix}"}
                rounds.append([work, add, *self.effect(False) * self.chance(0.4), *[pause] * has_pauses])
            else:
                rounds.append([add | {"commits": True}, *[{"op": "fail", "name": self.name("f")}] * self.chance(0.4)])
        return {"op": self.random.choice(("while", "for")), "name": name, "row": name, "rounds": rounds}

    def undo(self, depth: int) -> Json:
        """Handles an error, and then raises it again."""
        step, refund = self.step(failing=1), self.step(failing=0.1)
        if self.chance(0.25):
            return {"op": "catch", "body": [{"op": "parallel", "branches": [[step], [self.step()]]}], "handler": [refund], "raises": True}
        return {"op": "catch", "body": [step], "handler": [refund] if self.chance(0.4) else self.block(2, depth - 1), "raises": True}

    def parallel(self, depth: int, may_wait: bool) -> Json:
        was_in_branch, took_events, self.is_in_branch = self.is_in_branch, self.takes_events, True
        branches = []
        for index in range(self.random.randint(2, 3)):
            # Two waits of one name cannot be pending at once. The last release has one wait at a time.
            self.takes_events = took_events and not index
            branches.append(self.block(2, depth - 1, False, may_wait and not (index and (self.released.owner or self.released.sdk))))
        self.is_in_branch, self.takes_events = was_in_branch, took_events
        return {"op": "parallel", "branches": branches, **({"group": True} if self.chance(0.5) else {})}

    def beside(self, may_wait: bool) -> Block:
        """Changes the entity while a step or a wait is pending in the background (W33)."""
        retried = {"op": "step", "name": self.name("s"), "tries": ["delay throw", "delay throw", "return"], "attempts": 3}
        slow = {"op": "step", "name": self.name("s"), "tries": [self.random.choice(("delay return", "hold return"))]}
        background = self.random.choice([retried, slow, *[self.sleep() | {"timeout": max(TIMEOUTS)}] * 2 * may_wait])

        def effects(count: int) -> Block:
            return [{"op": "effect", "name": self.name("e"), "how": self.random.choice(("write", "send"))} for _ in range(count)]

        first = {"op": "step", "name": self.name("s"), "tries": ["return"]}
        branches = [[background], [first, *effects(self.random.randint(1, 2))]]
        return [{"op": "parallel", "branches": branches}, *effects(self.random.randint(0, 1))]

    def edited(self, first: Json, second: Json) -> Block:
        label = self.name("d")
        return [first | {"only": 1, "edit": label}, second | {"only": 2, "edit": label}]

    def renamed(self, step: Json) -> Block:
        return self.edited(step, step | {"name": f"{step['name']}-renamed"})

    def renamed_among_branches(self) -> Block:
        """Renames a step in or after parallel branches. W26 does not check such a job after an error, so no step fails."""
        blocks = [[{"op": "step", "name": self.name("s"), "tries": [self.random.choice(("return", "delay return"))]}] for _ in range(5)]
        edited = self.random.choice(blocks)
        edited[:] = self.renamed(edited[0])
        first, second, third, fourth, last = blocks
        return [{"op": "parallel", "branches": [first + second, third, fourth]}, *last, {"op": "step", "name": self.name("s"), "tries": ["hold return"]}]

    def edit(self) -> Block:
        """Operations that release 2 changes, and a wait in which the job can meet that release."""
        block: Block = []
        weights = {"rename": 3, "branches": 6 * (not self.has_effects), "move": 4 * self.has_effects} if self.is_unversioned else {}
        sort, is_reversed = self.pick(weights | {"event": 2, "wait": 1}), self.chance(0.3)
        if sort == "rename":
            block += self.renamed(self.step(failing=0.1))
        if sort == "branches":
            return self.renamed_among_branches()
        if sort == "move":
            effect = {"op": "effect", "name": self.name("e"), "how": self.random.choice(("write", "send", "commit"))}
            before, after = self.edited(effect, effect)[:: -1 if is_reversed else 1]
            return [before, {"op": "wait", "name": EDITED_SIGNAL}, {"op": "event", "name": self.random.choice(EVENTS)}, after]
        for _ in range({"rename": 0, "event": self.random.randint(2, 3), "wait": 1}[sort]):
            source, name = ("events", EDITED_EVENT) if sort == "event" else ("signals", EDITED_SIGNAL)
            waits: Block = [{"op": sort, "name": name}, {"op": "race", "name": self.name("r"), "signals": [], "events": [], "steps": [], source: [name]}]
            block += [*self.edited(*waits[:: -1 if is_reversed else 1]), self.step(failing=0.1)]
        return [*block, {"op": "event", "name": self.random.choice(EVENTS)}]

    def race(self) -> Json:
        count = self.pick({0: 4, 1: 4, 2: 2})
        steps = [self.step(is_in_race=True, failing=0.6) for _ in range(count)]
        sources = {"signals": self.some(self.signals, 0.45), "events": self.some(self.events, 0.3), "steps": steps, "children": self.racing_children()}
        return {"op": "race", "name": self.name("r"), **sources}

    def wait(self, sort: str, depth: int, is_alone: bool) -> Block:
        unused = [name for name in self.signals if name not in self.awaited]
        if sort == "wait" and unused:
            wait: Json = {"op": "wait", "name": self.random.choice(unused)}
            self.awaited.add(wait["name"])
        elif sort == "race" or not self.takes_events:
            wait = self.race()
        else:
            wait = {"op": "event", "name": self.random.choice(self.events)}
        wait |= self.timeout(0.55)
        if "timeout" in wait and depth and self.chance(0.3):
            wait["otherwise"] = self.block(2, depth - 1, is_alone)
        if sort == "race" and self.may_edit and self.chance(0.6):
            return [wait | {"only": 1}, wait | {"only": 2, "signals": list(self.signals)}]
        return [wait]

    def catch(self, depth: int, is_alone: bool, may_wait: bool) -> Json:
        if self.chance(0.4):
            return {"op": "catch", "body": self.block(2, depth - 1, is_alone, may_wait), "handler": self.block(2, depth - 1, is_alone, may_wait)}
        step = self.step(failing=1)
        return {"op": "catch", "body": [step], "handler": self.block(2, depth - 1, is_alone, may_wait) + [step] * self.chance(0.3)}

    def operation(self, depth: int, is_alone: bool, may_wait: bool) -> Block:
        weights = {"step": 6, "update": 1.5, "give_up": 0.3}
        # Branches share the job's one transaction, so they change the entity only in steps (W23).
        weights |= {} if self.is_in_branch else {"effect": 4 * self.has_effects}
        # W26 does not check a job that has both branches and errors.
        may_branch = not (self.is_unversioned or (self.may_edit and self.has_effects))
        weights |= {"sleep": 1.5, "wait": 2, "event": 2.5, "race": 3} if may_wait else {}
        weights |= {} if self.released.owner or self.released.sdk else {"child": 2.5}
        weights |= {"catch": 2.5, "parallel": 2.5 * may_branch} if depth else {}
        weights |= {"restart": 0.5, "fail": 0.8, "unawaited": 2 * (may_branch and not self.released.sdk and not self.follows_reads)} if is_alone else {}
        if depth and is_alone:
            weights |= {"beside": 1.5 * (may_branch and self.has_effects and not (self.released.owner or self.released.sdk or self.has_unawaited))}
            # A job that the last release has begun has no recorded reads, but its loops must go on.
            weights |= {"loop": 2.5 * self.follows_reads}
            weights |= {} if self.released.owner or self.has_unawaited else {"rewrite": 1.5 * self.has_effects + self.follows_reads, "branch": 5 * self.follows_reads}
            # The handler of a failure cannot fail for good, so it would repeat what it has done about the error.
            weights |= {} if self.released.sdk or self.is_in_handler else {"undo": 1.5}
        operation: Json
        sort = self.pick(weights)
        self.has_choice |= sort in ("branch", "catch", "undo")
        self.has_unawaited |= sort == "unawaited"
        match sort:
            case "step":
                operation = self.step()
            case "unawaited":
                operation = self.unawaited_step()
            case "effect":
                return self.effect(may_read=is_alone)
            case "beside":
                return self.beside(may_wait)
            case "rewrite":
                return self.rewrite(depth, may_wait)
            case "branch":
                operation = self.branch(depth)
            case "loop":
                operation = self.loop()
            case "undo":
                operation = self.undo(depth)
            case "update":
                operation = {"op": sort, "name": self.name("s"), "tries": ["add throw"] * self.chance(0.25) + ["add return"]}
            case "restart" | "fail":
                operation = {"op": sort, "name": self.name("s")}
            case "sleep":
                operation = self.sleep()
            case "child":
                operation = self.child()
            case "give_up":
                operation = {"op": sort}
            case "catch":
                operation = self.catch(depth, is_alone, may_wait)
            case "parallel":
                operation = self.parallel(depth, may_wait)
            case _:
                return self.wait(sort, depth, is_alone)
        return [operation]

    def block(self, most: int, depth: int, is_alone: bool = True, may_wait: bool = True) -> Block:
        return [each for _ in range(self.random.randint(1, most)) for each in self.operation(depth, is_alone, may_wait)]

    def add_and_remove(self, block: Block) -> None:
        """Leaves some operations out of one release."""
        for operation in block:
            if "only" in operation:
                continue
            has_effects = any(each["op"] in ("effect", "rewrite") for each in operations([operation]))
            if not has_effects and operation["op"] not in ("wait", "event", "race") and self.chance(0.2):
                operation["only"] = self.random.choice(self.edited_releases)
            # A step in a `catch` decides which changes follow.
            elif not self.has_effects:
                for inner in (*(operation.get(field, []) for field in ("body", "handler", "otherwise")), *operation.get("branches", [])):
                    self.add_and_remove(inner)

    def order(self, scenario: Json) -> Json:
        used = all_operations(scenario)
        signals = [name for each in used for name in each.get("signals", [each["name"]] if each["op"] == "wait" else [])]
        events = [name for each in used for name in each.get("events", [each["name"]] if each["op"] == "event" else [])]
        signal, event = f"signal {self.random.choice([*signals * 3, *SIGNALS])}", f"event {self.random.choice([*events * 3, *EVENTS])}"
        weights: dict[tuple[str, ...], float] = {(signal,): 6, (event,): 3, (signal, event): 1, ("abort",): 2, ("cancel",): 0.4, ("take",): 0.4}
        weights |= {("ensure", event): 3, ("start",): 1.5, ("ensure",): 0.5, ("abort", "start"): 0.7, ("start", signal): 0.7, ("resume",): 1.5}
        weights |= {("cancel", "start"): 0.4}
        commands = self.pick(weights)
        return {"do": list(commands), **self.when()}

    def when(self) -> Json:
        when = self.pick({None: 3, "hold": 3, self.random.randint(0, 12): 5})
        return {} if when is None else {"when": when}

    def add_limits(self, block: Block) -> None:
        # A step that occurs twice in a program is one object.
        steps = {each["name"]: each for each in operations(block) if each["op"] == "step" and "unawaited" not in each}
        hanging = {step["name"] for race in operations(block) for step in race.get("steps", []) if may_hang_for_ever(step, race)}
        share = self.pick({0: 1, 0.5: 2, 1: 1})
        for name in self.some(tuple(steps), share):
            step = steps[name]
            step["limit"] = UNBOUNDED if name in hanging else self.pick(dict.fromkeys(LIMITS, 6) | {UNBOUNDED: 1})
            if key := self.random.choice(KEYS):
                step["key"] = key
            # Tries that take no time would hardly ever overlap.
            if "timeout" not in step and self.chance(0.7):
                step["tries"] = [f"delay delay {plan}" for plan in step["tries"]]

    def scenario(self) -> Json:
        kinds = {"plain": 1, "compensated": 2, "strict": 1, "complete": 3, "unmarked": 2}
        scenario: Json = {"kind": self.pick(kinds), "job": self.block(4, 2)}
        if self.may_edit:
            self.add_and_remove(scenario["job"])
        if scenario["kind"] == "unmarked":
            # Only a step without options can omit its mark.
            for _ in range(3):
                step = self.step()
                scenario["job"].insert(self.random.randint(0, len(scenario["job"])), {field: step[field] for field in ("op", "name", "tries")})
        if self.chance(0.2):
            scenario["attempts"] = self.random.randint(1, 3)
        if self.is_unversioned or self.chance(0.3):
            scenario["variant"] = "unversioned" if self.is_unversioned else "threads"
        has_edit = self.may_edit and not self.released.owner and self.chance(0.8 if self.is_unversioned else 0.3)
        if has_edit:
            # Near the beginning, so that most jobs reach it.
            edit = self.edit()
            # W26 counts changes, and checks branches, only until the job has got an error.
            is_first = "only" in scenario["job"][0] or edit[0]["op"] in ("parallel", "effect")
            position = 0 if is_first else self.random.randint(0, 1)
            scenario["job"][position:position] = edit
        if not self.released.owner and self.chance(0.15):
            scenario["expires"] = True
        if KINDS[scenario["kind"]].handles_failures:
            self.signals, self.events, self.is_in_handler = HANDLER_SIGNALS, HANDLER_EVENTS, True
            scenario["failed"] = self.block(2, 1)
            if self.may_edit:
                self.add_and_remove(scenario["failed"])
            if self.chance(0.4):
                scenario["keeps"] = True
            elif self.chance(0.25):
                scenario |= {"failed": [], "foreign": True}
        count = self.random.randint(1, 6)
        before = self.random.randint(0, count - 1)
        orders = [self.order(scenario) for _ in range(count)]
        deploy = [{"do": DEPLOY, **self.when()}] * self.has_deploy
        if has_edit:
            feed = {"do": [f"event {EDITED_EVENT}", f"signal {EDITED_SIGNAL}"]}
            before, deploy = before // 2, [*[feed] * self.random.randint(1, 2), *deploy, feed, {"do": [f"event {name}" for name in EVENTS]}]
            if edit[0]["op"] == "parallel":
                before, deploy = 0, [{"do": DEPLOY, "when": "hold"}]
        orders[before:before] = deploy
        # A try under a limit is held only briefly, so its job would not meet the release there.
        unlimited = len(edit) if has_edit and edit[0]["op"] == "parallel" else 0
        self.add_limits(scenario["job"][unlimited:] + scenario.get("failed", []))
        return scenario | {"world": [{"do": ["start"]}, *orders]}


def generate(seed: int, released: Released) -> Json:
    candidates = (Generator(seed << 16 | draw, released).scenario() for draw in itertools.count())
    return next(filter(comes_to_rest, candidates))
