"""Three members with their programs, and a gateway, each on a host of its own."""

from pathlib import Path

from ..cluster import Cluster, Node, as_flags
from ..commands import Argument, output
from ..postgresql import start_postgresql
from ..processes import Process
from ..sdks.python import IMPORT_VARIABLES
from .network import ROUTER, Network

STORES = ("log", "postgresql")


class Proxies(Cluster):
    """`nodes` holds only the members. All settings are the defaults."""

    def set_up(self, uvicorn: Path, store: str, deliberate_fault: str | None) -> None:
        """Creates the network and the store, and starts all nodes."""
        self.network, self.store = Network(self), store
        self.nodes = [Node(name, self, self.network.add_host()) for name in ("n1", "n2", "n3")]
        self.gateway = Node("gateway", self, self.network.add_host())
        self.member_variables = {"FUNK_MUTANT": deliberate_fault} if deliberate_fault else {}
        self.program = [uvicorn, "program:app", "--app-dir", Path(__file__).parent, "--log-level", "warning", "--port"]

        routes, certificates = self.folder / "funk.routes", self.folder / "certificates"
        output(self.funk, "routes", "--output", routes, "--", *self.program, "{port}", env=IMPORT_VARIABLES)
        # The development certificates work only on the loopback interface.
        output(self.funk, "ca", "init", certificates)
        for node in self.all_nodes():
            output(self.funk, "ca", "issue", certificates, node.name)
        self.settings |= {"routes-file": str(routes), "tls": str(certificates)}
        self.flags = ("--state", "log" if store == "log" else start_postgresql(self, ROUTER))

        self.start(*self.nodes)
        self.gateway.proxies.append(self.spawn_gateway())
        self.until("the gateway to be ready", lambda: self.gateway.probe("/readyz") is not None)

    def all_nodes(self) -> list[Node]:
        return [*self.nodes, self.gateway]

    def all_but(self, *nodes: Node) -> list[Node]:
        return [node for node in self.all_nodes() if node not in nodes]

    def followers(self) -> list[Node]:
        leader = self.leader()
        return [node for node in self.nodes if node is not leader]

    def proxy_command(self, node: Node, settings: dict[str, Argument]) -> list[Argument]:
        return [*self.network.enter(node.host), self.funk, "proxy", *as_flags(settings)]

    def spawn_gateway(self) -> Process:
        settings = {name: value for name, value in self.settings_of(self.gateway).items() if name not in ("bootstrap-expect", "data-dir")}
        return self.spawn(self.gateway.name, [*self.proxy_command(self.gateway, settings), "--non-member"])

    def spawn_node(self, node: Node) -> Process:
        settings = self.settings_of(node) | {"upstream": f"http://127.0.0.1:{node.program_port}"}
        return self.spawn(node.name, [*self.proxy_command(node, settings), *self.flags], self.member_variables)

    def launch(self, *nodes: Node) -> None:
        """This process cannot reach a program's port, but its proxy is ready only once the program is."""
        for node in nodes:
            command = [*self.network.enter(node.host), *self.program, str(node.program_port)]
            node.programs.append(self.spawn(f"{node.name}-program", command, IMPORT_VARIABLES))
            node.proxies.append(self.spawn_node(node))
