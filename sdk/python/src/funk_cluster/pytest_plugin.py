"""The fixture `funk`. pytest loads this module once the package is installed."""

import os
from collections.abc import Iterator

import pytest

from .testing import Cluster, start


def pytest_configure(config: pytest.Config) -> None:
    """Registers the marker `funk`."""
    config.addinivalue_line("markers", "funk(arguments, nodes=1, cwd=None, env=None): how the fixture `funk` runs `funk dev`")


@pytest.fixture
def funk(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A new cluster as the marker `funk` describes it, or under `funk dev --test` the one that is running.

    `@pytest.mark.funk(arguments, nodes=1, cwd=None, env=None)` gives each test a cluster with empty state. It takes the parameters of
    `funk_cluster.testing.start`. FastAPI's `TestClient` is no substitute: it bypasses the proxy, so it has no state.

    The test fails if a job of a kind with `strict_jobs` has left a signal unread, and nothing has taken it.
    """
    if "FUNK_CONSOLE" in os.environ and "FUNK_URL" in os.environ:
        with Cluster(os.environ["FUNK_URL"], os.environ["FUNK_CONSOLE"]) as cluster:
            yield cluster
            cluster.check_signals()
    elif marker := request.node.get_closest_marker("funk"):
        with start(*marker.args, **marker.kwargs) as cluster:
            yield cluster
    else:
        pytest.fail('say what to run, as in @pytest.mark.funk("-- uvicorn app:app --port {port}")', pytrace=False)
