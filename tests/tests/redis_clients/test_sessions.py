"""Logins with Django, Express and PHP. Each site runs once per region, and talks to its region's daemon."""

import contextlib
import sys

import pytest

from daemons import CACHE, STRONG
from system import NODE_PROGRAMS, PROGRAMS, eventually, request, running

SITES = {
    "django": [sys.executable, PROGRAMS / "django_site.py"],
    "express": ["node", NODE_PROGRAMS / "express_site.js"],
    "php": ["php", "-S", "127.0.0.1:0", PROGRAMS / "php_site.php"],
}


@pytest.fixture
def start_site(tmp_path):
    with contextlib.ExitStack() as stack:

        def start(name, daemon, database):
            log = tmp_path / f"{name}-{daemon.region}.log"
            process = stack.enter_context(running(SITES[name], log, {"REDIS_URL": daemon.url(database)}))
            return process.wait_for_output(r"(http://127\.0\.0\.1:\d+)\D")[1]

        yield start


def log_in(site, user):
    response = request("GET", f"{site}/login?user={user}")
    assert (response.status, response.body) == (200, b"")
    return response.headers["Set-Cookie"].partition(";")[0]


def get(site, path, cookie):
    response = request("GET", site + path, headers={"Cookie": cookie})
    assert response.status == 200, response.body
    return response.body.decode()


@pytest.mark.parametrize("name", SITES)
def test_a_login_and_a_logout_apply_at_once_in_every_region_with_a_strong_database(regions, start_site, name):
    first, second = (start_site(name, region, STRONG) for region in regions[:2])
    cookie = log_in(first, "ann")
    assert get(second, "/whoami", cookie) == "ann"
    assert get(second, "/logout", cookie) == ""
    assert get(first, "/whoami", cookie) == "anonymous"


def test_a_login_survives_the_loss_of_its_region(own_regions, start_site):
    lost, *survivors = own_regions
    cookies = {name: log_in(start_site(name, lost, CACHE), "ann") for name in SITES}
    # Replication is asynchronous. The test reads no session before the kill, so that no read can have copied it.
    # It compares the keys' names, because PHP's lock is a key too, and arrives before its session.
    sessions = set(lost.client(CACHE).keys())
    assert len(sessions) == len(SITES)
    eventually(lambda: [set(region.client(CACHE).keys()) for region in survivors], [sessions] * 2)
    lost.kill()

    for name, cookie in cookies.items():
        first, second = (start_site(name, region, CACHE) for region in survivors)
        assert get(first, "/whoami", cookie) == "ann", name
        assert get(second, "/whoami", cookie) == "ann", name
        assert get(second, "/logout", cookie) == "", name
        eventually(lambda first=first, cookie=cookie: get(first, "/whoami", cookie), "anonymous")
