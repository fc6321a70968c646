"""The journey of an operator. Usage: main.py STATE PACKAGE OLD_PACKAGE. Run it through ./run."""

import json
import re
import shutil
import sys
import time
import urllib.request
from functools import partial
from pathlib import Path

import manual
import services
from clients import Clients, Load, resolve, site_health
from hosts import NAMES, PUBLIC, Host, private, run, start_router, until

# As docs/nearest-region.md states them, for deploy/gdnsd.
WITHDRAWAL_SECONDS = 10
TTL_SECONDS = 10
PAUSE_SECONDS = 1
# Longer than http.drain_timeout.
STREAM_SECONDS = 40
WITH_PEBBLE = '[acme]\ndirectory = "https://ca.internal:14000/dir"\n\n[[origin]]'


class Journey:
    def __init__(self, state, package, old_package):
        self.base = state / "base"
        self.work = state / "run"
        self.package = package
        self.old_package = old_package
        self.hosts = {}
        shutil.rmtree(self.work, ignore_errors=True)
        self.workstation = self.work / "workstation"
        self.workstation.mkdir(parents=True)
        shutil.copy(manual.TOP / "deploy/prometheus/alerts.yaml", self.workstation)
        self.manual = manual.Manual(self.hosts, self.workstation)
        start_router(self.work)
        services.start(self.work)

    def boot(self, names, package):
        for name in names:
            if name in self.hosts:
                self.hosts[name].kill()
            self.hosts[name] = Host(name, self.base, self.work, package)
        for name in names:
            self.hosts[name].wait_for_boot()

    def add_site(self, site_ca, api_ca, change):
        self.manual.follow("Add the site", change=change)
        self.clients = Clients(site_ca, api_ca, (self.hosts["us"].home / "shop.token").read_text().strip())
        until("every region has the certificate", lambda: all(map(self.clients.has_certificate, NAMES)), 120)

    def set_up(self):
        self.boot(NAMES, self.package)
        self.manual.follow("Install")
        self.manual.follow("Create the cluster")
        self.manual.follow("Save the keys")
        run("curl", "-sSf", "--cacert", "ca.crt", "-o", "site-ca.crt", "https://ca.internal:15000/roots/0", cwd=self.work)
        self.add_site(
            self.work / "site-ca.crt", self.workstation / "https-ca.crt", lambda script: script.replace("[[origin]]", WITH_PEBBLE)
        )
        print(self.manual.follow("Back up and monitor"))
        assert (self.manual.commands, self.manual.edits) == (15, 1)

    def use_every_listener(self):
        for region in NAMES:
            self.clients.page(region, "/")
            assert "hit" in self.clients.page(region, "/")
            self.clients.api(region, "PUT", f"strong/{region}", region)
            redis = ["redis-cli", "-h", f"{region}.example.net", "--tls", "--cacert", "https-ca.crt", "-a", self.clients.token]
            assert run(*redis, "--no-auth-warning", "set", region, "1", cwd=self.workstation).stdout == "OK\n"
            assert "hit" in self.hosts[region].run("curl -ski --resolve 'shop.example:443:[::1]' https://shop.example/").stdout
        regions = run("curl", "-sS", "--cacert", "https-ca.crt", "https://eu.example.net:8080/v1/regions", cwd=self.workstation).stdout
        assert all(f"https://{region}.example.net:8080" in regions for region in NAMES), regions

        def is_scraped():
            with urllib.request.urlopen("http://localhost:9090/api/v1/query?query=sum(up)") as response:
                return [row["value"][1] for row in json.load(response)["data"]["result"]] == ["3"]

        until("Prometheus scrapes all daemons", is_scraped)

    def sign_in(self):
        site = manual.code("access-control.md", "Sign-in with oauth2-proxy", "toml").replace(
            "\naccess.forward", "\nacme = true\naccess.forward"
        )
        self.hosts["ap"].run(
            f"{{ sudo isochrone apply --show; cat <<'END'\n{site}END\n}} > cluster.toml; sudo isochrone apply cluster.toml"
        )
        until("the site has a certificate", lambda: self.clients.has_certificate("eu", "staff.example"), 120)
        browser = [
            "chromium-headless-shell",
            "--no-sandbox",
            "--disable-background-networking",
            "--ignore-certificate-errors",
            "--dump-dom",
        ]
        for user in ("ann", "bob"):
            services.Provider.user = user
            options = [f"--user-data-dir={self.work}/{user}", f"--host-resolver-rules=MAP staff.example {PUBLIC['eu']}"]
            page = run(*browser, *options, "https://staff.example/report?a=1").stdout
            assert f"/report?a=1 for {user}" in page, page

    def load(self, name, streams=None):
        jobs = {}
        for region in NAMES:
            jobs[f"site {region}"] = partial(lambda region, _: self.clients.page(region, "/"), region)
            jobs[f"api {region}"] = partial(
                lambda region, number: self.clients.api(region, "PUT", f"data/{name}-{region}-{number}", "1"), region
            )
            jobs[f"redis {region}"] = partial(self.clients.redis_set, region)
        return Load(jobs, streams)

    def assert_no_write_is_lost(self, name, load):
        for region in NAMES:
            for number in load.succeeded[f"api {region}"]:
                assert self.clients.api(region, "GET", f"data/{name}-{region}-{number}") == "1"

    def restart_under_load(self):
        kinds = [self.clients.download, self.clients.read_events, self.clients.chat]
        streams = {f"{kind.__name__} {region}": partial(kind, region, STREAM_SECONDS) for kind in kinds for region in NAMES}
        fetches = services.Application.requests["/"]
        with self.load("restart", streams) as load:
            self.manual.follow("Upgrade")
            self.hosts["us"].run("sudo systemctl restart isochrone")
        assert not load.failures, load.failures
        assert max(load.slowest.values()) < PAUSE_SECONDS
        assert services.Application.requests["/"] == fetches, "the cache was cold"
        self.assert_no_write_is_lost("restart", load)
        for host in self.hosts.values():
            until("the old processes exit", lambda host=host: host.run("pgrep -c -x isochrone").stdout == "2\n", 10)

    def break_the_node_file(self):
        host = self.hosts["ap"]
        host.run("sudo systemctl reload isochrone; echo 'typo' | sudo tee -a /etc/isochrone/isochrone.toml")
        with self.load("typo") as load:
            assert host.run("sudo systemctl reload isochrone", check=False).returncode != 0
            assert host.run("sudo systemctl restart isochrone", check=False).returncode != 0
            host.run("sudo sed -i /^typo/d /etc/isochrone/isochrone.toml; sudo systemctl restart isochrone")
        assert not load.failures, load.failures
        # A stop ends every process, and a start brings the sockets back.
        host.run("sudo systemctl stop isochrone.socket isochrone; ! pgrep -x isochrone")
        host.run("sudo systemctl start isochrone")
        self.clients.page("ap", "/")

    def lose_the_origin(self):
        run("nft", f"add rule ip router faults ip saddr {private('eu')} tcp dport 3000 reject with tcp reset")
        upload = bytes(range(256)) * 40_000
        assert self.clients.open("eu", "/form", "POST", upload).read() == upload
        self.clients.chat("eu", 1)
        assert site_health("eu") == 200
        assert "connecting through other daemons" in self.hosts["eu"].run("sudo journalctl -u isochrone --priority warning").stdout
        run("nft", "add rule ip router faults tcp dport 3000 reject with tcp reset")
        time.sleep(2)
        assert [site_health(region) for region in NAMES] == [200] * 3
        run("nft", "flush chain ip router faults")

    def drain_a_region(self):
        self.manual.follow("GeoDNS", page="nearest-region.md")
        until("each client resolves to its own region", lambda: [resolve(client) for client in NAMES] == NAMES, 30)
        self.hosts["eu"].run("sudo systemctl stop --no-block isochrone.socket isochrone")
        took = until("DNS leaves the draining region", lambda: resolve("eu") == "us", WITHDRAWAL_SECONDS)
        print(f"DNS left the draining region after {took:.1f} s")
        time.sleep(TTL_SECONDS)
        self.clients.page("eu", "/")
        self.hosts["eu"].run("sudo systemctl stop isochrone; sudo systemctl start isochrone")
        until("DNS returns", lambda: resolve("eu") == "eu", 30)

    def back_up(self):
        self.hosts["eu"].run("sudo systemctl start isochrone-backup.service")
        shutil.copytree(self.hosts["eu"].root / "var/lib/isochrone-backup", self.work / "backup")

    def lose_the_first_machine(self):
        self.hosts["us"].kill()
        took = until("DNS leaves the dead region", lambda: resolve("us") == "eu", WITHDRAWAL_SECONDS)
        print(f"DNS left the dead region after {took:.1f} s")
        assert self.clients.api("ap", "GET", "strong/us") == "us"
        self.boot(["us"], self.package)
        self.hosts["us"].run("sudo apt-get install -y ./isochrone_*.deb")
        token = re.search(r"join (\S+)", self.hosts["eu"].run("sudo isochrone join-token create").stdout)[1]
        behind_nat = self.hosts["us"].run(f"sudo isochrone join {token} --region us-east --advertise 10.9.9.9", check=False)
        assert behind_nat.returncode != 0 and "--advertise" in behind_nat.stdout, behind_nat.stdout
        self.manual.follow("Replace a lost machine")
        assert self.clients.api("us", "GET", "strong/us") == "us"
        until("DNS returns", lambda: resolve("us") == "us")
        self.clients.page("us", "/")

    def restore_a_new_cluster(self):
        self.boot(NAMES, self.package)
        self.manual.follow("Install")
        self.manual.follow("Create the cluster")
        shutil.copytree(self.work / "backup", self.hosts["eu"].home / "isochrone-backup")
        self.manual.follow("Restore")
        self.clients = Clients(self.work / "site-ca.crt", self.hosts["us"].root / "etc/isochrone/https-ca.crt", self.clients.token)
        assert [self.clients.api(region, "GET", f"strong/{region}") for region in NAMES] == NAMES
        until("the site is back", lambda: all(map(self.clients.has_certificate, NAMES)), 120)
        self.clients.page("ap", "/")

    def set_up_the_last_release(self):
        """As its own manual says. It gets no certificate from Pebble, so the site has a file."""
        self.boot(NAMES, self.old_package)
        self.manual.follow("Install")
        self.manual.follow("Create the cluster", change=lambda script: script.replace(" --proxy --redis", ""))
        listeners = manual.code("https.md", "A cluster", "toml") + manual.code("redis.md", "Turning it on", "toml")
        listeners = listeners.replace("[certificates]\nacme = true", '[proxy.tls]\ncert = "shop.crt"\nkey = "shop.key"')
        services.issue(self.work, "shop", "shop.example")
        for host in self.hosts.values():
            for name in ("shop.crt", "shop.key"):
                shutil.copyfile(self.work / name, host.root / "etc/isochrone" / name)
            host.run(f"sudo tee -a /etc/isochrone/isochrone.toml <<'END'\n{listeners}END")
            host.run("sudo systemctl stop isochrone; sudo systemctl enable --now isochrone.socket; sudo systemctl start isochrone")
        # It does not read client.env by itself.
        self.hosts["us"].run("sed 's/^export //' <(sudo cat /etc/isochrone/client.env) | sudo tee -a /etc/environment")
        self.hosts["us"].run("echo 'session required pam_env.so' | sudo tee -a /etc/pam.d/sudo")
        cas = [(host.root / "etc/isochrone/https-ca.crt").read_text() for host in self.hosts.values()]
        (self.work / "old-cas.crt").write_text("".join(cas))
        self.add_site(self.work / "ca.crt", self.work / "old-cas.crt", lambda script: script.replace("acme = true", ""))

    def upgrade_under_load(self):
        self.set_up_the_last_release()
        for host in self.hosts.values():
            host.receive(self.package)
        with self.load("upgrade") as load:
            assert "finished" in self.manual.follow("Upgrade")
        # That release cannot hand over, and only the site's ports are systemd's.
        print("failed requests:", dict(load.failures))
        assert not [failure for failure in load.failures if failure[0].startswith("site")]
        self.assert_no_write_is_lost("upgrade", load)
        with self.load("upgraded") as load:
            self.hosts["eu"].run("sudo systemctl restart isochrone")
        assert not load.failures, load.failures


def main():
    journey = Journey(*map(Path, sys.argv[1:]))
    steps = [
        journey.set_up,
        journey.use_every_listener,
        journey.sign_in,
        journey.restart_under_load,
        journey.break_the_node_file,
        journey.lose_the_origin,
        journey.drain_a_region,
        journey.back_up,
        journey.lose_the_first_machine,
        journey.restore_a_new_cluster,
        journey.upgrade_under_load,
    ]
    try:
        for step in steps:
            began = time.monotonic()
            step()
            print(f"ok {step.__name__} ({time.monotonic() - began:.0f} s)")
    finally:
        for host in journey.hosts.values():
            (journey.work / f"{host.name}.journal").write_text(host.run("sudo journalctl -o short-precise", check=False).stdout)
            host.kill()
        print(f"the logs are in {journey.work}")


main()
