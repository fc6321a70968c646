"""Fixtures. Tests share one cluster and stay apart by key prefix, unless they need to break it or to start empty."""

import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from daemons import DATABASES, NAMESPACES, Daemon, cluster, three_regions


@pytest.fixture(scope="session", autouse=True)
def state_home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keeps the journals of `isochrone import` out of the user's home directory."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        yield


@pytest.fixture(scope="session")
def regions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Daemon]]:
    with three_regions(tmp_path_factory.mktemp("shared")) as daemons:
        daemons[0].apply(DATABASES)
        yield daemons


@pytest.fixture(scope="session")
def neighbours(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Daemon]]:
    """Two daemons that share the keys of one region, and one daemon in each of two others."""
    with cluster(tmp_path_factory.mktemp("neighbours"), ["us-east", "us-east", "eu-west", "ap-northeast"]) as daemons:
        daemons[0].apply(DATABASES)
        yield daemons


@pytest.fixture
def own_regions(tmp_path: Path) -> Iterator[list[Daemon]]:
    """A new cluster for one test, as `isochrone dev` starts it."""
    with three_regions(tmp_path) as daemons:
        yield daemons


@pytest.fixture
def daemon(regions: list[Daemon]) -> Daemon:
    return regions[0]


@pytest.fixture(params=NAMESPACES, ids=list(NAMESPACES.values()))
def database(request: pytest.FixtureRequest) -> int:
    return int(request.param)


@pytest.fixture
def key() -> str:
    """A key, or a prefix of keys, that no other test uses."""
    return uuid.uuid4().hex[:12]
