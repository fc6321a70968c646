"""What surrounds the cluster: the application, Pebble, gdnsd, and oauth2-proxy with an OpenID provider."""

import base64
import json
import shutil
import subprocess
import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import ClassVar
from urllib.parse import parse_qsl, urlencode, urlparse

import manual
from hosts import DNS, SERVICES, run

DOWNLOAD_PIECE = bytes(range(256)) * 256
ISSUER = "http://login.internal:4181"
NEW_CERTIFICATE = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2"]


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def respond(self, status, headers, body=b"", length=None):
        self.send_response(status)
        for name, value in {**headers, "Content-Length": length or len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


class Application(Handler):
    requests: ClassVar = Counter()

    def do_GET(self):
        self.requests[self.path] += 1
        if self.path.startswith("/download/"):
            pieces = int(self.path.split("/")[2])
            self.respond(200, {"Cache-Control": self.path.split("/")[3]}, length=pieces * len(DOWNLOAD_PIECE))
            for _ in range(pieces):
                self.wfile.write(DOWNLOAD_PIECE)
                time.sleep(0.1)
        elif self.path == "/broken":
            self.respond(500, {})
        elif self.path == "/events":
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nCache-Control: no-store\r\n\r\n")
            while True:
                self.wfile.write(b"data: tick\n\n")
                time.sleep(0.1)
        elif self.headers["Upgrade"]:
            self.wfile.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
            while data := self.rfile.read1():
                self.wfile.write(data)
        else:
            text = f"<body>{self.path} for {self.headers['X-Auth-Request-User']}"
            self.respond(200, {"Cache-Control": "max-age=3600", "Content-Type": "text/html"}, text.encode())

    def do_POST(self):
        self.respond(200, {}, self.rfile.read(int(self.headers["Content-Length"])))


def encode(data):
    return base64.urlsafe_b64encode(data if isinstance(data, bytes) else json.dumps(data).encode()).rstrip(b"=").decode()


class Provider(Handler):
    """Signs in `user` without asking."""

    user = "ann"
    key = None

    def do_GET(self):
        url = urlparse(self.path)
        query = dict(parse_qsl(url.query))
        if url.path == "/auth":
            return self.respond(302, {"Location": query["redirect_uri"] + "?" + urlencode({"code": "code", "state": query["state"]})})
        if url.path == "/keys":
            modulus = run("openssl", "rsa", "-in", self.key, "-noout", "-modulus").stdout.split("=")[1]
            return self.send_json({"keys": [{"kty": "RSA", "kid": "1", "n": encode(bytes.fromhex(modulus)), "e": "AQAB"}]})
        endpoints = {"authorization_endpoint": f"{ISSUER}/auth", "token_endpoint": f"{ISSUER}/token", "jwks_uri": f"{ISSUER}/keys"}
        return self.send_json({"issuer": ISSUER, "id_token_signing_alg_values_supported": ["RS256"], **endpoints})

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        claims = {"iss": ISSUER, "aud": "shop", "sub": self.user, "email": f"{self.user}@shop.example", "exp": int(time.time()) + 600}
        signed = f"{encode({'alg': 'RS256', 'kid': '1'})}.{encode(claims)}"
        signature = subprocess.check_output(["openssl", "dgst", "-sha256", "-sign", self.key], input=signed.encode())
        self.send_json({"access_token": "a", "token_type": "Bearer", "expires_in": 600, "id_token": f"{signed}.{encode(signature)}"})

    def send_json(self, value):
        self.respond(200, {"Content-Type": "application/json"}, json.dumps(value).encode())


def serve(handler, port):
    server = ThreadingHTTPServer((SERVICES, port), handler)
    # Clients leave in the middle of streams.
    server.handle_error = lambda *_: None
    threading.Thread(target=server.serve_forever, daemon=True).start()


def spawn(work, *words):
    with (work / f"{words[0]}.log").open("w") as log:
        subprocess.Popen([str(word) for word in words], cwd=work, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def issue(work, stem, host):
    """Writes a certificate from ca.crt, which the hosts trust."""
    extensions = ["-addext", f"subjectAltName=DNS:{host}", "-addext", "basicConstraints=CA:FALSE"]
    files = ["-keyout", f"{stem}.key", "-out", f"{stem}.crt", "-CA", "ca.crt", "-CAkey", "ca.key"]
    run(*NEW_CERTIFICATE, "-subj", f"/CN={host}", *files, *extensions, cwd=work)


def start_pebble(work):
    """It validates every challenge through gdnsd, on ports 80 and 443."""
    run(*NEW_CERTIFICATE, "-subj", "/CN=journey", "-keyout", "ca.key", "-out", "ca.crt", cwd=work)
    issue(work, "pebble", "ca.internal")
    listeners = {"listenAddress": f"{SERVICES}:14000", "managementListenAddress": f"{SERVICES}:15000", "httpPort": 80, "tlsPort": 443}
    (work / "pebble.json").write_text(json.dumps({"pebble": {"certificate": "pebble.crt", "privateKey": "pebble.key", **listeners}}))
    spawn(work, "pebble", "-config", "pebble.json", "-dnsserver", f"{DNS}:53")


def start_gdnsd(work):
    """With the files of deploy/gdnsd, and a record for the site that needs a sign-in."""
    shutil.copytree(manual.TOP / "deploy/gdnsd", work / "gdnsd")
    with (work / "gdnsd/config").open("a") as config:
        config.write(f"options => {{ listen => {DNS}, state_dir => {work}/gdnsd/state }}\n")
    zone = (work / "gdnsd/zones/shop.example").read_text()
    (work / "gdnsd/zones/staff.example").write_text(zone)
    spawn(work, "gdnsd", "-c", work / "gdnsd", "start")


def start_sign_in(work):
    Provider.key = work / "provider.key"
    run("openssl", "genrsa", "-out", Provider.key, "2048")
    serve(Provider, 4181)
    flags = manual.section("access-control.md", "Sign-in with oauth2-proxy").split("provider's settings and `")[1].split("`")[0].split()
    provider = [
        "--provider",
        "oidc",
        "--oidc-issuer-url",
        ISSUER,
        "--client-id",
        "shop",
        "--client-secret",
        "secret",
        "--email-domain",
        "*",
    ]
    spawn(work, "oauth2-proxy", "--http-address", f"{SERVICES}:4180", "--cookie-secret", "a" * 32, *provider, *flags)


def start(work):
    serve(Application, 3000)
    start_gdnsd(work)
    start_pebble(work)
    start_sign_in(work)
