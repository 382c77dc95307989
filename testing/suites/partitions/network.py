"""A network namespace for each node. This process's own namespace routes between them, so the links are cut and slowed down there.

The clients and PostgreSQL are in the router's namespace, and cuts between hosts do not affect them.
"""

import json
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from ..commands import expect, output
from ..namespaces import create_network_namespace

ROUTER = "10.0.0.1"


def execute(line: str) -> str:
    return output(*line.split())


@contextmanager
def dropping(chain: str, packets: str) -> Iterator[None]:
    execute(f"nft add rule ip links {chain} {packets} counter drop")
    try:
        yield
        expect("counter packets 0 " not in execute(f"nft list chain ip links {chain}"), "the cut has dropped no packet")
    finally:
        execute(f"nft flush chain ip links {chain}")


class Network:
    """The process must have left the machine's network with `isolate`. Hosts are named by their addresses."""

    def __init__(self, cleanup: ExitStack) -> None:
        self.cleanup = cleanup
        self.namespaces = dict[str, str]()
        # The router's end of each host's link.
        self.devices = dict[str, str]()
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        execute(f"ip address replace {ROUTER}/32 dev lo")
        execute("nft add table ip links")
        execute("nft add chain ip links cuts { type filter hook forward priority 0 ; }")
        execute("nft add chain ip links store { type filter hook input priority 0 ; }")

    def add_host(self) -> str:
        """Returns the address of a new host."""
        number = len(self.namespaces) + 1
        host, router, device = f"10.0.{number}.2", f"10.0.{number}.1", f"host{number}"
        self.namespaces[host], self.devices[host] = create_network_namespace(self.cleanup), device
        execute(f"ip link add name {device} up type veth peer name eth0 netns {self.namespaces[host]}")
        # The kernel removes a namespace's devices only some time after its end, and the next cluster needs their names.
        self.cleanup.callback(execute, f"ip link delete dev {device}")
        execute(f"ip address add {router}/24 dev {device}")
        for words in ("link set lo up", "link set eth0 up", f"address add {host}/24 dev eth0", f"route add default via {router}"):
            output(*self.enter(host), "ip", *words.split())
        return host

    def enter(self, host: str) -> list[str]:
        """The words before a command that runs on this host."""
        return ["nsenter", f"--net={self.namespaces[host]}"]

    def cut(self, links: Iterable[tuple[str, str]]) -> AbstractContextManager[None]:
        """Silently drops the packets from the first host of each pair to the second."""
        pairs = " , ".join(f"{source} . {destination}" for source, destination in links)
        return dropping("cuts", f"ip saddr . ip daddr {{ {pairs} }}")

    def cut_from_store(self, host: str) -> AbstractContextManager[None]:
        """Silently drops this host's packets to PostgreSQL. The clients use other addresses of the router."""
        return dropping("store", f"ip saddr {host} ip daddr {ROUTER}")

    @contextmanager
    def slowed(self, host: str) -> Iterator[Callable[[], int]]:
        """Limits the traffic to this host to 1 MB/s, with a queue of 50 ms. Yields a function that counts its bytes."""
        device = self.devices[host]
        execute(f"tc qdisc add dev {device} root tbf rate 1mbps burst 16k latency 50ms")
        try:
            yield lambda: int(json.loads(execute(f"tc -json -statistics qdisc show dev {device}"))[0]["bytes"])
        finally:
            execute(f"tc qdisc delete dev {device} root")
