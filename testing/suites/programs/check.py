"""The checks of `.ci/tool programs`, which installs their packages and then runs this module.

Arguments: the program `funk`, the folder with the JavaScript programs, names of checks.
"""

import asyncio
import atexit
import json
import os
import secrets
import statistics
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from urllib.parse import unquote

import grpc
from mcp import Client, MCPError

from ..client import Response, clients, request
from ..cluster import Node
from ..commands import expect
from ..processes import TIMEOUT, until
from .balanced import BalancedCluster

FUNK, NODE_FOLDER = sys.argv[1:3]
MCP_CLIENTS, USERS, SOCKETS = 30, 60, 30
INCREMENTS, EDITS = 300, 10
MAX_ADDED_MILLISECONDS = 1.0


def python(name: str, *arguments: str) -> list[str]:
    return [sys.executable, "-B", str(Path(__file__).parent / "servers" / name), *arguments]


def node(name: str, *arguments: str) -> list[str]:
    return ["node", f"{NODE_FOLDER}/{name}", *arguments]


@cache
def secret_file() -> str:
    descriptor, path = tempfile.mkstemp()
    atexit.register(os.remove, path)
    with os.fdopen(descriptor, "w") as file:
        file.write(secrets.token_hex(32))
    return path


def wrapped(place: str) -> list[str]:
    return ["--key", place, "--wrap-id", place, "--wrap-id-secret", secret_file()]


def report(what: str, passed: int, total: int) -> None:
    print(f"{what}: {passed} of {total}")
    expect(passed == total, what)


class GrpcClient:
    def __init__(self, port: int) -> None:
        self.channel = grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)])
        self.method = self.channel.unary_unary("/check.Owner/Describe")

    def call(self, user: str) -> tuple[str, int]:
        """The name of the copy that responded, and its fencing token."""
        name, epoch = self.method(b"x" * 100, metadata=[("user", user)], timeout=TIMEOUT, wait_for_ready=True).split()
        return name.decode(), int(epoch)


def grpc_latency() -> None:
    with BalancedCluster.running(FUNK, python("grpc_server.py"), "--key", "header:user") as cluster:
        name, _ = GrpcClient(cluster.nodes[0].port).call("ann")
        owner, other, _ = sorted(cluster.nodes, key=lambda each: each.name != name)
        upstream = f"server 127.0.0.1:{owner.program_port}; keepalive 4; keepalive_requests 1000000;"
        ports = {
            "directly": owner.program_port,
            "through nginx": cluster.nginx(upstream, "grpc_pass grpc://backend;", "http2"),
            "through the owner's proxy": owner.port,
            "through another proxy": other.port,
        }
        callers = {way: GrpcClient(port) for way, port in ports.items()}
        times: dict[str, list[float]] = {way: [] for way in ports}
        # In turns, so that a busy moment slows all of them.
        for _ in range(1_000):
            for way, client in callers.items():
                start = time.perf_counter()
                client.call("ann")
                times[way].append((time.perf_counter() - start) * 1_000)
        medians = {way: statistics.median(each) for way, each in times.items()}
        print("grpcio, median of a call:", "; ".join(f"{median:.2f} ms {way}" for way, median in medians.items()))
        # The path through two proxies is only printed: it has a hop more than nginx's.
        added = medians["through the owner's proxy"] - medians["through nginx"]
        expect(added <= MAX_ADDED_MILLISECONDS, f"a call takes {added:.2f} ms longer than through nginx")


def grpc_moves() -> None:
    """No call fails, although none is retried, and the responses for a key never come from a former owner."""
    with BalancedCluster.running(FUNK, python("grpc_server.py"), "--key", "header:user") as cluster:
        owners: dict[str, tuple[str, int]] = {}
        calls = 0

        def call(client: GrpcClient) -> None:
            nonlocal calls
            user = f"user{calls % USERS}"
            now = client.call(user)
            before = owners.get(user, now)
            expect(now == before or now[1] > before[1], f"{user} was served by {before} and then by {now}")
            owners[user] = now
            calls += 1

        def under_load(entry: Node, change: Callable[[], None]) -> None:
            client, before = GrpcClient(entry.port), calls
            with clients(1, lambda _: call(client), pause=0.01):
                change()
            expect(calls > before, "no call was made")

        under_load(cluster.nodes[0], cluster.join)
        for at, each in enumerate(cluster.nodes):
            under_load(cluster.nodes[at - 1], lambda: cluster.restart(each))
        print(f"grpcio, through a join and a rolling restart: {calls} calls, none failed")


async def mcp_round(url: str, change: Callable[[], None]) -> list[bool]:
    """Each client opens a session and counts in it. Returns whose session has survived the change; the others must be told."""
    counted, changed = asyncio.Barrier(MCP_CLIENTS + 1), asyncio.Event()

    async def count(client: Client) -> int:
        result = await client.call_tool("count")
        return int(result.structured_content["result"])

    async def session() -> bool:
        # Later versions of the protocol have no sessions.
        async with Client(url, mode="legacy", read_timeout_seconds=TIMEOUT) as client:
            counts = [await count(client) for _ in range(5)]
            expect(counts == [1, 2, 3, 4, 5], f"an MCP session counted {counts}")
            await counted.wait()
            await changed.wait()
            try:
                expect(await count(client) == 6, "an MCP session continued with another count")
            except MCPError as error:
                expect("session" in str(error).lower(), f"an MCP client got: {error}")
                return False
            return True

    async with asyncio.TaskGroup() as group:
        sessions = [group.create_task(session()) for _ in range(MCP_CLIENTS)]
        await counted.wait()
        await asyncio.to_thread(change)
        changed.set()
    return [each.result() for each in sessions]


def mcp() -> None:
    with BalancedCluster.running(FUNK, python("mcp_server.py"), *wrapped("header:mcp-session-id")) as cluster:
        url = f"http://127.0.0.1:{cluster.balancer()}/mcp"

        def survivors(change: Callable[[], None]) -> int:
            return sum(asyncio.run(mcp_round(url, change)))

        report("MCP, clients that keep their session", survivors(lambda: None), MCP_CLIENTS)
        kept = survivors(cluster.join)
        print(f"MCP, sessions in memory that survive a join: {kept} of {MCP_CLIENTS}; the other clients are told")
        expect(kept > 0, "a join moves only some shards")
        report("MCP, clients told after a rolling restart", MCP_CLIENTS - survivors(cluster.rolling_restart), MCP_CLIENTS)
        report("MCP, clients that keep their new session", survivors(lambda: None), MCP_CLIENTS)


class User:
    """A browser that keeps one cookie."""

    def __init__(self, port: int, name: str) -> None:
        self.port, self.name = port, name
        self.cookies: list[str] = []
        self.visits = 0
        self.owner = ""

    def send(self, method: str, target: str) -> Response:
        response = request(self.port, target, self.cookies, method)
        if cookie := response.headers["set-cookie"]:
            self.cookies = [f"Cookie: {cookie.split(';')[0]}"]
        self.owner = response.headers["funk-owner"]
        return response

    def log_in(self) -> bool:
        self.send("GET", "/")
        anonymous, self.visits = self.cookies, 0
        self.send("POST", f"/login/{self.name}")
        return bool(anonymous) and self.cookies != anonymous and all(self.is_known() for _ in range(3))

    def is_known(self) -> bool:
        self.visits += 1
        return self.send("GET", "/me").text == f"{self.name} {self.visits}"

    def log_out(self) -> bool:
        cookies = self.cookies
        self.send("POST", "/logout")
        return request(self.port, "/me", cookies).status == 401 and self.log_in()


def log_in(cluster: BalancedCluster, store: str) -> list[User]:
    port = cluster.balancer()
    users = [User(port, f"user{number}") for number in range(USERS)]
    report(f"express-session in {store}, users who stay logged in", sum(user.log_in() for user in users), USERS)
    expect(len({user.owner for user in users}) == 3, "a copy has no sessions")
    return users


def express_memory() -> None:
    with BalancedCluster.running(FUNK, node("express-server.mjs"), *wrapped("cookie:connect.sid")) as cluster:
        users = log_in(cluster, "memory")
        report("express-session in memory, users who log out and in", sum(user.log_out() for user in users), USERS)
        before = [user.owner for user in users]
        cluster.join()
        known = [user.is_known() for user in users]
        stayed = [user.owner == owner for user, owner in zip(users, before)]
        print(f"express-session in memory, sessions that survive a join: {sum(known)} of {USERS}")
        expect(known == stayed, "exactly the sessions whose shard stays must survive")
        cluster.rolling_restart()
        report("express-session in memory, logins after a rolling restart", sum(user.log_in() for user in users), USERS)


def express_shared() -> None:
    with BalancedCluster.running(FUNK, node("express-server.mjs", "files"), *wrapped("cookie:connect.sid")) as cluster:
        users = log_in(cluster, "shared files")
        for name, change in [("a join", cluster.join), ("a rolling restart", cluster.rolling_restart)]:
            change()
            report(f"express-session in shared files, still logged in after {name}", sum(u.is_known() for u in users), USERS)


def socket_io() -> None:
    with BalancedCluster.running(FUNK, node("socket-server.mjs"), *wrapped("query:sid")) as cluster:
        command = node("socket-clients.mjs", str(cluster.balancer()), str(SOCKETS))
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as sockets:

            def exchange(when: str) -> dict[str, int]:
                assert sockets.stdout
                print(file=sockets.stdin, flush=True)
                result: dict[str, int] = json.loads(sockets.stdout.readline())
                report(f"Socket.IO, clients that exchange messages {when}", result["working"], SOCKETS)
                return result

            first = exchange("by polling, after an upgrade, or by WebSocket")
            expect(first["interruptions"] == 0 and first["copies"] == 3, f"at the start: {first}")
            cluster.join()
            exchange("after a join")
            cluster.rolling_restart()
            exchange("after a rolling restart")


def hot_key(workers: int, *flags: str) -> None:
    """Eight clients increment one key. Every second request has an Idempotency-Key and is sent twice, and every fifth sets a timer."""
    program = python("gunicorn_server.py", str(workers))
    with BalancedCluster.running(FUNK, program, "--key", "path:1", "--state", "log", "--timer", "/timer", *flags) as cluster:
        port = cluster.balancer()

        def increment(number: int) -> str:
            target = "/counters/hot" + (f"?t{number}" if number % 5 == 0 else "")
            response = request(port, target, [f"Idempotency-Key: {number}"] if number % 2 else [], "POST")
            expect(response.status == 200, f"request {number}: {response.status} {response.text}")
            return response.text

        def count(name: str) -> int:
            return int(json.loads(request(port, "/counters/hot").text).get(name, 0))

        with ThreadPoolExecutor(8) as pool:
            responses = set(pool.map(increment, sorted([*range(INCREMENTS), *range(1, INCREMENTS, 2)])))
        expect(len(responses) == INCREMENTS, "a repeat got another response than its first attempt")
        until("the timers", lambda: count("timers") >= INCREMENTS // 5)
        what = " ".join([f"gunicorn --workers {workers}", *flags])
        report(f"{what}, requests counted", count("requests"), INCREMENTS)
        report(f"{what}, timers counted", count("timers"), INCREMENTS // 5)
        logs = "".join(map(cluster.log, cluster.processes))
        for failure in ["WORKER TIMEOUT", "--lock-timeout", "a timer failed"]:
            expect(failure not in logs, f"a log has: {failure}")


def gunicorn() -> None:
    hot_key(1)
    hot_key(4)
    hot_key(4, "--key-concurrency", "2", "--timer-concurrency", "1")


def hocuspocus() -> None:
    with BalancedCluster.running(FUNK, node("hocuspocus-server.mjs"), "--key", "path:1", "--state", "log") as cluster:
        port, names = cluster.balancer(), [f"document{number}" for number in range(EDITS)]
        subprocess.run(node("hocuspocus-clients.mjs", str(port), *names), check=True, timeout=TIMEOUT)

        def stored() -> int:
            return sum(request(port, f"/documents/{name}").text == name for name in names)

        try:
            until("the last save", lambda: stored() == EDITS)
        finally:
            report("Hocuspocus, stored edits that were followed at once by a close", stored(), EDITS)


# `@` stands for the key. All of these must be accepted.
ORDINARY = [
    "/path/@", "/path/@/files/a%2Fb", "/path/@/a/../b;v=1", "/query?id=@", "/query?q=a;b&%69d=@&q=%FF", "/header|X-User: @",
    "/cookie|Cookie: user=@", '/cookie|Cookie: a=1; user="@"', "/cookie|Cookie: user=@|Cookie: a=1", "/cookie|Cookie: a=1|Cookie: user=@",
]
# These may be rejected.
UNUSUAL = [
    "/path%2F@", "/path/@%2Fitems", "//path/@", "/path//@", "/path/./@", "/path/x/../@", "/path/x/%2e%2e/@", "/%70ath/@", "/path/@;x",
    "/path/@%FF", "/path/@é", "/path/@%", "/query?id=x&id=@", "/query?id=&id=@", "/query?id&id=@", "/query?x=1;id=@", "/query?id=@;x",
    "/query?id[]=@", "/query?id=@%FF", "/query?id=@é", "/query?id=@+%2B", "/%71uery?id=@", "/header|X-User: x|X-User: @",
    "/header|X_User: @", "/header|X-User: x|X_User: @", "/header|X-User: x, @", "/header|X-User: @|Connection: x-user",
    "/cookie|Cookie: user=x; user=@", "/cookie|Cookie: user=; user=@", '/cookie|Cookie: user="\\141@"', '/cookie|Cookie: user="@',
    "/cookie|Cookie: a=1, user=@", "/cookie|Cookie: a=1;\u00a0user=@", "/cookie|Cookie: user = @", "/path/@|Funk_Key: x",
]


def spellings() -> None:
    """Whatever key the framework finds, it is the one by which the request was routed."""
    routes = "/path key=path:1,/query key=query:id,/header key=header:x-user,/cookie key=cookie:user"
    for framework in ["flask", "starlette"]:
        with BalancedCluster.running(FUNK, python(f"{framework}_server.py"), "--route", routes) as cluster:
            owners: dict[str, str] = {}
            for spelling in ORDINARY + UNUSUAL:
                for entry, user in [(entry, user) for entry in cluster.nodes for user in ["ann", "bob"]]:
                    target, *headers = spelling.replace("@", user).split("|")
                    response = request(entry.port, target, headers)
                    if response.status == 400 and spelling in UNUSUAL:
                        continue
                    expect(response.status == 200, f"{spelling}: {response.status} {response.text}")
                    name, found, routed = json.loads(response.text)
                    expect(found == unquote(routed), f"{framework} reads {spelling} as {found!r}, the proxy as {routed!r}")
                    expect(bool(found) or spelling in UNUSUAL, f"{spelling} has no key")
                    owner = owners.setdefault(found, name) if found else entry.name
                    expect(name == owner, f"{spelling} reached {name}, not {owner}")
            print(f"{framework}: {len(ORDINARY + UNUSUAL)} spellings of a key reach its owner or are rejected")


def main() -> int:
    every = [spellings, express_memory, express_shared, socket_io, gunicorn, hocuspocus, mcp, grpc_moves, grpc_latency]
    checks = {check.__name__: check for check in every}
    names = sys.argv[3:] or list(checks)
    if unknown := set(names) - set(checks):
        print(f"there is no check {', '.join(unknown)}; there are: {', '.join(checks)}", file=sys.stderr)
        return 2
    failed = []
    for name in names:
        try:
            checks[name]()
        except Exception:
            traceback.print_exc()
            failed.append(name)
        sys.stdout.flush()
    print(f"failed: {' '.join(failed)}" if failed else f"all {len(names)} checks passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
