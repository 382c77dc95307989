"""A cluster with nginx as the load balancer in front of it."""

from functools import cached_property

from ..client import accepts
from ..cluster import Cluster, Node


class BalancedCluster(Cluster):
    @cached_property
    def spare(self) -> Node:
        """The node that can join. The load balancer knows it from the start."""
        return Node("spare", self)

    def join(self) -> None:
        self.nodes.append(self.spare)
        self.start(self.spare)

    def nginx(self, upstream: str, location: str, protocol: str = "") -> int:
        """Starts nginx with these directives for the upstream `backend` and for all paths, and returns its port."""
        port = self.port()
        paths = "".join(f"{kind}_temp_path {kind}; " for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
        configuration = self.folder / f"nginx-{port}.conf"
        configuration.write_text(
            f"daemon off; master_process off; pid nginx-{port}.pid; error_log stderr; events {{ worker_connections 1000; }} "
            f"http {{ access_log off; {paths} keepalive_requests 1000000; upstream backend {{ {upstream} }} "
            f"server {{ listen 127.0.0.1:{port} {protocol}; location / {{ {location} }} }} }}"
        )
        self.spawn(f"nginx-{port}", ["nginx", "-e", "stderr", "-p", self.folder, "-c", configuration])
        self.until("nginx", lambda: accepts(port))
        return port

    def balancer(self) -> int:
        """Starts a load balancer that sends each request to the next proxy that runs, and returns its port."""
        return self.nginx(
            "".join(f"server 127.0.0.1:{node.port} max_fails=0; " for node in [*self.nodes[:3], self.spare]),
            "proxy_pass http://backend; proxy_http_version 1.1; proxy_buffering off; proxy_set_header Host $http_host; "
            "proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $http_connection;",
        )
