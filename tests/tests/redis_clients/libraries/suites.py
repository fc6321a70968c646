"""The suites. A library's own tests are unpacked from its package, and only their server's address is changed."""

import hashlib
import re
import shutil
import tarfile
import urllib.parse
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).parent
CACHE, TAGGED, STRONG, FILLER, CACHEOPS = range(5)
PYTEST = ["python", "-m", "pytest", "--junitxml=results.xml", "-p", "no:cacheprovider", "--timeout=120", "--tb=short"]
MOCHA = ["mocha", "--exit", "--timeout", "20000", "--reporter", "xunit", "--reporter-option", "output=results.xml"]


@dataclass
class Server:
    """The first two ports are in one region."""

    ports: list[int]


@dataclass
class Suite:
    name: str
    version: str
    database: int
    # Given an empty directory, the directory of installed packages and a port, it returns the command that writes results.xml.
    prepare: Callable[[Path, Path, int], list[str]]


def version_of(package: str) -> str:
    match = re.search(rf"^{package}==(\S+)", (HERE / "requirements.txt").read_text(), re.MULTILINE)
    assert match, f"requirements.txt lacks {package}"
    return match[1]


def unpack(package: str, state: Path, directory: Path, tests: str) -> None:
    """Copies the tests of a package's source distribution."""
    archive = state / f"{package}-{version_of(package)}.tar.gz"
    if not archive.exists():
        index = f"https://pypi.org/simple/{package}/"
        with urllib.request.urlopen(index) as page:
            [(url, digest)] = re.findall(rf'href="([^"]+-{re.escape(version_of(package))}\.tar\.gz)#sha256=(\w+)"', page.read().decode())
        with urllib.request.urlopen(urllib.parse.urljoin(index, url)) as download:
            content = download.read()
        assert hashlib.sha256(content).hexdigest() == digest, f"{url} is damaged"
        (directory / "download").write_bytes(content)
        (directory / "download").replace(archive)
    with tarfile.open(archive) as tar:
        for member in tar:
            path = Path(*Path(member.name).parts[1:])
            if path.is_relative_to(tests) and ".." not in path.parts and (file := tar.extractfile(member)):
                (directory / path).parent.mkdir(parents=True, exist_ok=True)
                (directory / path).write_bytes(file.read())
    # Otherwise pytest would use this project's settings.
    (directory / "pytest.ini").write_text("[pytest]\n")


def replace(directory: Path, files: str, pattern: str, replacement: str) -> None:
    count = 0
    for path in directory.glob(files):
        text, replaced = re.subn(pattern, replacement, path.read_text())
        path.write_text(text)
        count += replaced
    assert count > 0, f"{files} no longer have {pattern}"


def django_redis(directory: Path, state: Path, port: int) -> list[str]:
    unpack("django-redis", state, directory, "tests")
    replace(directory, "tests/settings/*.py", r"127\.0\.0\.1:6379\?db=\d+", f"127.0.0.1:{port}?db={CACHE}")
    # The other configurations need Sentinel, shards or a Unix socket, or differ only in how they encode values.
    replace(
        directory,
        "tests/conftest.py",
        r'metafunc.parametrize\("cache_settings", settings\)',
        'metafunc.parametrize("cache_settings", ["sqlite"])',
    )
    return [*PYTEST, "-p", "no:django", "tests"]


def cacheops(directory: Path, state: Path, port: int) -> list[str]:
    unpack("django-cacheops", state, directory, "tests")
    replace(directory, "tests/settings.py", r"'port': 6379,\n    'db': 13", f"'port': {port}, 'db': {CACHEOPS}")
    return [*PYTEST, "--ds=tests.settings", "--no-migrations", "-o", "python_files=test*.py", "--ignore=tests/tests_sharding.py", "tests"]


def redis_lock(directory: Path, state: Path, port: int) -> list[str]:
    unpack("python-redis-lock", state, directory, "tests")
    replace(directory, "tests/*.py", "unix_socket_path=redis_socket", f"port={port}, db={STRONG}")
    replace(
        directory,
        "tests/conftest.py",
        r"(?s)    with TestProcess\(.*",
        f"    __import__('redis').Redis(port={port}, db={STRONG}).flushdb()\n",
    )
    # Each test has four variants for the decoding of replies, and some have three for the client's concurrency.
    variants = "not eventlet and not gevent and not True"
    return [*PYTEST, "-p", "no:django", "-k", variants, "tests/test_redis_lock.py"]


def limits(directory: Path, state: Path, port: int) -> list[str]:
    unpack("limits", state, directory, "tests")
    replace(directory, "tests/**/*.py", "redis://localhost:7379", f"redis://127.0.0.1:{port}/{STRONG}")
    fixture = f"@pytest.fixture\ndef redis_basic():\n    redis.Redis(port={port}, db={STRONG}).flushdb()\n"
    (directory / "tests/conftest.py").write_text(f"import pytest, redis\n{fixture}")
    return [*PYTEST, "-p", "no:django", "-k", "redis_basic", "tests/test_strategy.py", "tests/test_storage.py"]


def celery(directory: Path, state: Path, port: int) -> list[str]:
    unpack("celery", state, directory, "t")
    replace(directory, "t/integration/conftest.py", r"'(pyamqp|redis)://'", f"'redis://127.0.0.1:{port}/{STRONG}'")
    replace(directory, "t/integration/tasks.py", "host=host, port=port", f"port={port}, db={STRONG}")
    # Its whole suite takes hours on any broker.
    classes = ["tasks.py::test_tasks", "tasks.py::test_task_redis_result_backend", "canvas.py::test_result_set"]
    return [
        *PYTEST,
        "-p",
        "no:django",
        "-p",
        "celery.contrib.pytest",
        "-o",
        "python_classes=test_*",
        *(f"t/integration/test_{name}" for name in classes),
    ]


def redlock(directory: Path, state: Path, port: int) -> list[str]:
    for name in ("test.js", "redlock.js"):
        shutil.copy(state / "node_modules/redlock" / name, directory)
    replace(directory, "test.js", r"createClient\((?:\{(.*?)\})?\)", rf"createClient({{port: {port}, db: {STRONG}, \1}})")
    replace(directory, "test.js", r"\(require\('ioredis'\)\)\(\)", f"(require('ioredis'))({{port: {port}, db: {STRONG}}})")
    replace(directory, "test.js", r"test\('multi-server.*", "")
    return [*MOCHA, "test.js"]


def own_suite(*command: str) -> Callable[[Path, Path, int], list[str]]:
    """For a package without tests."""
    return lambda *_: [*command[:-1], str(HERE / command[-1])]


def own_test(name: str) -> Callable[[Path, Path, int], list[str]]:
    return own_suite(*PYTEST, "-p", "no:django", "--noconftest", "-o", f"pythonpath={HERE.parent}", "-k", f"test_{name}_", "test_own.py")


# Symfony validates keys only with assertions on.
PHPUNIT = ("php", "-d", "zend.assertions=1", "/usr/bin/phpunit", "--do-not-cache-result", "--log-junit", "results.xml")
SUITES = [
    Suite("django-redis", version_of("django-redis"), CACHE, django_redis),
    Suite("django-cacheops", version_of("django-cacheops"), CACHEOPS, cacheops),
    Suite("python-redis-lock", version_of("python-redis-lock"), STRONG, redis_lock),
    Suite("limits", version_of("limits"), STRONG, limits),
    Suite("celery", version_of("celery"), STRONG, celery),
    Suite("symfony/cache", "5.4", TAGGED, own_suite(*PHPUNIT, "SymfonyCacheTest.php")),
    Suite("symfony/lock", "5.4", STRONG, own_suite(*PHPUNIT, "SymfonyLockTest.php")),
    Suite("rate-limiter-flexible", "11.10.0", STRONG, own_suite(*MOCHA, "rate_limiter.js")),
    Suite("redlock", "4.2.0", STRONG, redlock),
    Suite("socket.io", "4.8.4", CACHE, own_suite(*MOCHA, "socket_io.js")),
    Suite("sidekiq", "6.4", STRONG, own_test("sidekiq")),
    Suite("phpredis", "5.3", CACHE, own_test("phpredis")),
    Suite("redis-py", version_of("redis"), CACHE, own_test("redis_py")),
    Suite("coredis", version_of("coredis"), CACHE, own_test("coredis")),
    Suite("bentocache", "1.6.1", CACHE, own_suite(*MOCHA, "bentocache.js")),
]
