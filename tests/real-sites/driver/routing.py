"""Compares a file of docs/examples/sites with the application's own nginx file, on generated requests. See ../README.md."""

import argparse
import collections
import contextlib
import http.client
import http.server
import os
import random
import re
import ssl
import sys
import tempfile
import threading
import urllib.parse
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from system import HOST, TOP, free_port, get, is_listening, run, running

PATHS = """/ /about /@user /c/news /u/caf%C3%A9 /t/a%20b/1 /api /api/v1/streaming /api/v1/streaming/user /api/v3/site /apiary /pictrs/image
    /feeds/all.xml /nodeinfo/2.0 /version /sitemap.xml /.well-known/webfinger /.well-known/security.txt /backups/a /downloads/a /favicon.ico
    /favicon/proxied /srv/status /admin/backups/a /letter_avatar/a /letter_avatar_proxy/v2/a /user_avatar/a /stylesheets/a /message-bus/poll
    /uploads/a.pdf"""
FILES = """/sw.js /assets/a.js /assets/a.WOFF2 /packs/a.js /system/a.png /emoji/a.svg /plugins/a.js /uploads/a.png /uploads/optimized/a
    /.well-known/acme-challenge/a"""
ACCEPT = ["text/html", "*/*", "application/activity+json", 'text/html, application/ld+json; profile="x"', "application/json"]
BODY_MIB = {"mastodon": 80, "discourse": 10, "lemmy": 20}
# Each upstream's address in our file, and a pattern for it in theirs.
UPSTREAMS = {
    "127.0.0.1:3000": r"127\.0\.0\.1:3000|unix:[^;\s]+",
    "127.0.0.1:4000": r"127\.0\.0\.1:4000",
    "127.0.0.1:1234": "lemmy-ui:1234",
    "127.0.0.1:8536": "lemmy:8536",
    "avatars.discourse.org": r"avatars\.discourse\.org",
}


class Request(NamedTuple):
    is_https: bool
    client: str
    method: str
    target: str
    headers: dict[str, str]
    body_bytes: int


class Ports(NamedTuple):
    http: int
    https: int


def start_upstream(name: str) -> str:
    """Starts a server that reports each request in its response headers, and returns its address."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def log_message(self, format: str, *args: object) -> None:
            pass

        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response(200)
            self.send_header("Got-Request", f"{name} {self.command.replace('HEAD', 'GET')} {self.path} {len(body)}")
            for header in ("Host", "X-Real-IP", "X-Forwarded-For", "X-Forwarded-Proto", "Cookie"):
                self.send_header(f"Got-{header}", self.headers.get(header, ""))
            self.send_header("Cache-Control", "private")
            self.send_header("Set-Cookie", "a=1")
            self.send_header("Content-Length", "0")
            self.end_headers()

        do_HEAD = do_POST = do_GET

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"127.0.0.1:{server.server_port}"


def localise(text: str, work: Path, ports: Ports) -> str:
    """Gives their file local ports and directories. The result belongs in an http block."""
    text = re.sub(r"(?m)^\s*(#.*|resolver .*|access_log /.*|listen (\[|8536).*)$", "", text)
    text = re.sub(r"listen (80|1236);", f"listen 127.0.0.1:{ports.http};", text)
    text = text.replace("listen 443", f"listen 127.0.0.1:{ports.https}")
    text = re.sub(r"proxy_cache_path \S+", f"proxy_cache_path {work}/cache", text)
    text = re.sub(r"/[\w/]+/public;", f"{work}/public;", text)
    block = re.search(r"(?ms)^http \{(.*)\}", text)
    return block[1] if block else text


@contextlib.contextmanager
def proxies(site: str, nginx_file: Path, work: Path) -> Iterator[tuple[Ports, Ports]]:
    """Runs nginx and Isochrone in front of the same upstreams and files."""
    nginx = Ports(free_port(), free_port())
    isochrone = Ports(free_port(), free_port())
    admin = free_port()
    files = f"127.0.0.1:{free_port()}"
    theirs = localise(nginx_file.read_text(), work, nginx).replace("include ", f"include {nginx_file.resolve().parent}/")
    ours = (TOP / f"docs/examples/sites/{site}.toml").read_text().replace("127.0.0.1:8081", files)
    for name, pattern in UPSTREAMS.items():
        address = start_upstream(name)
        theirs = re.sub(rf"({pattern})\b", address, theirs).replace(f"https://{address}", f"http://{address}")
        ours = re.sub(rf"{re.escape(name)}\b", address, ours).replace(f"https://{address}", f"http://{address}")
    for path in FILES.split():
        if site != "discourse" or path.startswith(("/assets", "/plugins", "/uploads")):
            (work / f"public{path}").parent.mkdir(parents=True, exist_ok=True)
            (work / f"public{path}").write_text(path)
    names = ["-subj", f"/CN={HOST}", "-addext", f"subjectAltName=DNS:{HOST}"]
    run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", "key", "-out", "cert", *names], work)
    (work / "cluster.toml").write_text(ours)
    (work / "nginx.conf").write_text(f"""daemon off; master_process off; pid pid; events {{}}
        http {{ access_log off; port_in_redirect off; client_body_temp_path body; proxy_temp_path temp;
        ssl_certificate cert; ssl_certificate_key key;
        server {{ listen {files}; root {work}/public; client_max_body_size 0; }} {theirs} }}""")
    command = [os.environ.get("ISOCHRONE_BINARY", f"{TOP}/target/release/isochrone"), "proxy", "cluster.toml"]
    command += ["--listen", f"127.0.0.1:{isochrone.https}", "--admin-listen", f"127.0.0.1:{admin}"]
    command += [
        f"--set=proxy.{one}" for one in (f"plain_listen=127.0.0.1:{isochrone.http}", f"tls.cert={work}/cert", f"tls.key={work}/key")
    ]
    with (
        running(["nginx", "-p", work, "-c", "nginx.conf", "-e", "stderr"], work / "nginx.log", lambda: is_listening(nginx.http)),
        running(command, work / "isochrone.log", lambda: is_listening(admin) and get(admin, "/readyz").status == 200),
    ):
        yield nginx, isochrone


def generate(site: str, rng: random.Random) -> Request:
    path = rng.choice((PATHS + " " + FILES).split())
    spellings = [path + "/", path + "x", path + "/a.png", "/x" + path, "/" + path, "/x/.." + path, path.replace("s", "%73"), path.upper()]
    target = rng.choice([path, rng.choice(spellings)]) + rng.choice(["", "", "?page=2", "?b=%2F&a=x+y"])
    # On this path, Discourse's file announces a request's body to the upstream and never sends it.
    method = "GET" if path.startswith("/letter_avatar_proxy") else rng.choice(["GET", "GET", "GET", "HEAD", "POST"])
    headers = {"Host": HOST, "Accept": rng.choice(ACCEPT)} | rng.choice([{}, {"Cookie": "jwt=1; _t=2"}])
    limit = BODY_MIB[site] << 20
    body_bytes = rng.choices([0, 5000, limit, limit + 1], [20, 60, 1, 10])[0] if method == "POST" else 0
    return Request(site == "mastodon" and rng.random() < 0.8, f"127.0.0.{rng.randint(2, 9)}", method, target, headers, body_bytes)


def observe(ports: Ports, request: Request) -> dict[str, str]:
    connection = http.client.HTTPConnection("127.0.0.1", ports[request.is_https], timeout=30, source_address=(request.client, 0))
    with contextlib.closing(connection):
        connection.connect()
        if request.is_https:
            context = ssl.create_default_context()
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            connection.sock = context.wrap_socket(connection.sock, server_hostname=HOST)
        # A proxy may respond and close before it has read the body.
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            connection.request(request.method, request.target, bytes(request.body_bytes) or None, request.headers)
        response = connection.getresponse()
        headers = response.headers
        seen = {name.lower(): value for name, value in headers.items() if name.lower().startswith("got-")}
        seen |= {"status": str(response.status), "location": headers.get("Location", ""), "set-cookie": headers.get("Set-Cookie", "")}
        if response.status == 200 and "got-request" not in seen:
            lifetime = re.search(r"max-age=(\d+)", headers.get("Cache-Control", ""))
            seen["lifetime"] = str(int(lifetime[1]) - int(headers.get("Age", 0))) if lifetime else ""
            seen["cors"] = headers.get("Access-Control-Allow-Origin", "")
            seen["file"] = response.read().decode()
        return seen


def normalised(seen: dict[str, str]) -> dict[str, str]:
    return {name: re.sub("/+", "/", urllib.parse.unquote(value).replace("/x/..", "")) for name, value in seen.items()}


def verdict(site: str, request: Request, theirs: dict[str, str], ours: dict[str, str]) -> str | None:
    """Returns "equal", or a difference that ../README.md lists."""
    if site == "lemmy" and "got-x-forwarded-proto" in ours:
        # Its file is for an nginx behind another one, which sets this header.
        ours = ours | {"got-x-forwarded-proto": ""}
    if theirs == ours:
        return "equal"
    if normalised(theirs) == normalised(ours):
        return "another spelling of the same path"
    if theirs["status"] == "413" and ours["status"] in ("204", "301", "404") and "got-request" not in ours:
        return "a redirect or fixed status comes before the body limit"
    if theirs["status"] == ours["status"] == "404" and "/500.html" in theirs.get("got-request", ""):
        return "no error page for an upstream's 404"
    if request.target.startswith("//") and theirs | {"lifetime": ""} == ours:
        return "no browser lifetime for an ambiguous path"
    if request.target.startswith("//.well-known/acme-challenge/") and ours["status"] == "301":
        return "no exception from the redirect for an ambiguous path"
    if site == "discourse" and ours["status"] == "400" and re.match("/BACKUPS/|/DOWNLOADS/|//admin/backups/", request.target):
        return "another spelling of a closed path"
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("site", choices=BODY_MIB)
    parser.add_argument("nginx_file", type=Path)
    parser.add_argument("--requests", type=int, default=3000)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    rng = random.Random(args.seed)
    counts: collections.Counter[str] = collections.Counter()
    work = Path(tempfile.mkdtemp(prefix="isochrone-routing-"))
    with proxies(args.site, args.nginx_file, work) as (nginx, isochrone):
        for _ in range(args.requests):
            request = generate(args.site, rng)
            theirs = observe(nginx, request)
            ours = observe(isochrone, request)
            result = verdict(args.site, request, theirs, ours)
            counts[result or "unexplained"] += 1
            if not result:
                print(request, "nginx:", theirs.items() - ours.items(), "Isochrone:", ours.items() - theirs.items())
    print(f"{args.site}: {dict(counts.most_common())}; logs are in {work}")
    return 1 if counts["unexplained"] else 0


if __name__ == "__main__":
    sys.exit(main())
