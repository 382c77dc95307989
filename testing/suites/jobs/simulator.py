"""The target for Rust: the example `generated_jobs`, which runs its interpreter in the simulator.

Simulated time passes only in `poll`, so the seed and the scenarios determine the whole run.
"""

import json
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

from ..commands import Failed, environment, expect
from .scenario import Json

# Planned moves of all shards, while the first steps run.
MOVES = "; ".join(f"move n{number % 3 + 1} at {100 + 900 * number}ms for 400ms" for number in range(5))
# In seconds. A smaller change of the wall clock is a rounding error.
MIN_CLOCK_STEP = 0.0005


class Simulator(ExitStack):
    def __init__(self, program: Path, seed: int, is_undisturbed: bool) -> None:
        """An undisturbed run has only planned moves, and no deployment. Any other has the faults of its seed, and a rollout."""
        super().__init__()
        self.is_undisturbed = is_undisturbed
        self.errors = self.enter_context(tempfile.TemporaryFile("w+"))
        variables = {name: value for name, value in environment().items() if not name.startswith("FUNK_SIM_")}
        command = [str(program), str(seed), *[MOVES] * is_undisturbed]
        self.process = self.enter_context(subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self.errors, text=True))
        self.callback(self.process.kill)
        self.commands = list[Json | str]()
        self.seconds, self.is_healed = 0.0, False
        self.clocks_agree_since = self.wall_offset = 0.0
        self.is_listing = False
        self.listing: list[Json] | None = None

    def now(self) -> float:
        return self.seconds

    def load(self, key: str, programs: list[Json]) -> None:
        self.commands.append({"load": {"key": key, "programs": programs}})

    def send(self, key: str, kind: str, commands: list[str]) -> None:
        self.commands.append({"send": {"key": key, "kind": kind, "commands": commands}})

    def release(self, token: str) -> None:
        self.commands.append({"release": token})

    def poll(self) -> list[Json]:
        assert self.process.stdin and self.process.stdout
        print(json.dumps(self.commands), file=self.process.stdin, flush=True)
        self.commands.clear()
        line = self.process.stdout.readline()
        if not line.startswith("{"):
            self.finish()
            raise Failed("the simulation has ended early")
        response = json.loads(line)
        self.seconds, self.is_healed = response["seconds"], response["is_healed"]
        # When the faults end, all wall clocks step to the one that is furthest ahead.
        if response["wall"] - self.seconds > self.wall_offset + MIN_CLOCK_STEP:
            self.clocks_agree_since = self.seconds if self.wall_offset else 0.0
            self.wall_offset = response["wall"] - self.seconds
        events = []
        for event in response["events"]:
            if event["type"] == "limits":
                self.is_listing, self.listing = False, event["limits"]
            else:
                events.append(event | {"time": self.seconds})
        return events

    def finish(self) -> None:
        """Ends the simulation, which fails if a node has panicked."""
        printed, _ = self.process.communicate()
        self.errors.seek(0)
        expect(self.process.returncode == 0, f"the simulation has failed:\n{printed}{self.errors.read()}")

    def deploy(self) -> None:
        """The seed decides when the rollout happens."""

    def is_deployed(self) -> bool:
        return self.is_healed

    def is_disturbing(self) -> bool:
        return not self.is_healed

    def listed(self) -> None:
        return None

    def cancel_waiting_jobs(self, kind: str) -> None:
        """The simulation has no operator."""

    def limits(self) -> list[Json] | None:
        listing, self.listing = self.listing, None
        if listing is None and not self.is_listing:
            self.is_listing = True
            self.commands.append("list_limits")
        return listing
