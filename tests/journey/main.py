"""The journey of an operator. Usage: main.py STATE PACKAGE OLD_PACKAGE. Run it through ./run."""

import re
import shutil
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path

import manual
import services
from clients import Clients, Load, alerts, query_prometheus, resolve, site_health
from hosts import NAMES, PUBLIC, Host, private, run, start_router, until

# As docs/nearest-region.md states them, for deploy/gdnsd.
WITHDRAWAL_SECONDS = 10
TTL_SECONDS = 10
PAUSE_SECONDS = 1
# Longer than http.drain_timeout.
STREAM_SECONDS = 40
# Prometheus evaluates its rules once a minute, and records ALERTS only from the third time after its start.
FIRST_ALERTS_SECONDS = 3 * 60
# The running process removes that socket when it begins to hand over.
KILL_SUCCESSOR = "while [ -S /var/lib/isochrone/handover.sock ]; do :; done; pkill -KILL -n -u isochrone"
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

    def create_cluster(self, package):
        self.boot(NAMES, package)
        self.manual.follow("Install")
        self.manual.follow("Create the cluster")
        self.manual.follow("Save the keys")
        run("curl", "-sSf", "--cacert", "ca.crt", "-o", "site-ca.crt", "https://ca.internal:15000/roots/0", cwd=self.work)
        self.manual.follow("Add the site", change=lambda script: script.replace("[[origin]]", WITH_PEBBLE))
        token = (self.hosts["us"].home / "shop.token").read_text().strip()
        self.clients = Clients(self.work / "site-ca.crt", self.workstation / "https-ca.crt", token)
        until("every region has the certificate", lambda: all(map(self.clients.has_certificate, NAMES)), 120)

    def set_up(self):
        self.create_cluster(self.package)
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
        until("Prometheus scrapes all daemons", lambda: [row["value"][1] for row in query_prometheus("sum(up)")] == ["3"])
        expected = {"IsochroneBackupMissing"}
        until("only the missing backup is reported", lambda: all(alerts(region) == expected for region in NAMES), FIRST_ALERTS_SECONDS)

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
        kinds = [self.clients.download, self.clients.download_uncacheable, self.clients.read_events, self.clients.chat]
        streams = {f"{kind.__name__} {region}": partial(kind, region, STREAM_SECONDS) for kind in kinds for region in NAMES}
        fetches = services.Application.requests["/"]
        with self.load("restart", streams) as load:
            self.manual.follow("Upgrade")
            self.hosts["us"].run("sudo isochrone restart")
        assert not load.failures, load.failures
        assert max(load.slowest.values()) < PAUSE_SECONDS
        assert services.Application.requests["/"] == fetches, "the cache was cold"
        self.assert_no_write_is_lost("restart", load)
        for host in self.hosts.values():
            until("the old processes exit", lambda host=host: host.run("pgrep -c -x isochrone").stdout == "2\n", 10)

    def fail_to_restart(self):
        host = self.hosts["ap"]
        node_file = "/etc/isochrone/isochrone.toml"
        host.run(f"sudo systemctl reload isochrone; sudo cp {node_file} saved.toml")
        # sshd has port 22, and the unit may not write to /etc.
        mistakes = {"$a typo": "isochrone.toml", "s/:6379/:22/": "redis.listen", r'/^\[proxy\]/a log.file = "/etc/log"': "/etc/log"}
        with self.load("mistakes") as load:
            for edit, reason in mistakes.items():
                host.run(f"sudo sed -i '{edit}' {node_file}")
                failed = host.run("sudo isochrone restart", check=False)
                assert failed.returncode != 0 and reason in failed.stdout, failed.stdout
                assert "typo" not in edit or host.run("sudo systemctl reload isochrone", check=False).returncode != 0
                host.run(f"sudo cp saved.toml {node_file}")
            host.run("sudo isochrone restart")
        assert not load.failures, load.failures
        with self.load("killed") as load:
            failed = host.run(f"sudo sh -c '{KILL_SUCCESSOR}' & sudo isochrone restart", check=False)
            assert failed.returncode != 0 and "the old process goes on" in failed.stdout, failed.stdout
            time.sleep(3)
        assert not [failure for failure in load.failures if not failure[0].endswith("ap") or failure[0] == "site ap"], load.failures
        self.assert_no_write_is_lost("killed", load)
        # A stop ends every process, and a start brings the sockets back.
        host.run("sudo isochrone restart; sudo systemctl stop isochrone.socket isochrone; ! pgrep -x isochrone")
        host.run("sudo systemctl start isochrone")
        self.clients.page("ap", "/")

    def hang_a_daemon(self):
        host = self.hosts["ap"]
        # The watchdog needs no operator.
        for remedy in ["sudo isochrone restart", "true"]:
            until("the old processes exit", lambda: host.run("pgrep -c -x isochrone").stdout == "2\n", 10)
            with self.load(name := f"hung-{len(remedy)}") as load:
                hung = host.run("pgrep -n -x isochrone").stdout.strip()
                host.run(f"sudo kill -STOP {hung}; {remedy}")
                until("it is killed", lambda hung=hung: host.run(f"test -e /proc/{hung}", check=False).returncode != 0, 45)
                until("it serves again", lambda: host.run("sudo isochrone status", check=False).returncode == 0)
            assert all(failure[0].endswith("ap") for failure in load.failures), load.failures
            self.assert_no_write_is_lost(name, load)

    def fill_a_disk(self):
        host = self.hosts["ap"]
        data = "/var/lib/isochrone"
        host.run(f"sudo systemctl stop isochrone.socket isochrone; sudo cp -a {data} /var/lib/saved")
        host.run(f"sudo mount -t tmpfs -o size=256M tmpfs {data}; sudo cp -aT /var/lib/saved {data}; sudo systemctl start isochrone")
        self.clients.api("ap", "PUT", "data/doomed", "1")
        with self.load("full") as load:
            host.run(f"sudo dd if=/dev/zero of={data}/filler bs=1M || true")
            until("new data is rejected", lambda: self.clients.request("ap", "PUT", f"/v1/kv/data/{time.time()}", "x" * 500_000)[0] == 507)
            self.clients.api("ap", "DELETE", "data/doomed")
            host.run("sudo isochrone lock job -- true; sudo isochrone restart")
            assert self.clients.request("ap", "GET", "/v1/kv/data/doomed")[0] == 404
            until("there are alerts", lambda: {"IsochroneDiskSpaceLow", "IsochroneNeedsAttention"} <= alerts("ap"), 120)
            host.run(f"sudo rm {data}/filler")
            until("it is accepted again", lambda: self.clients.request("ap", "PUT", "/v1/kv/data/large", "x" * 500_000)[0] < 300)
        assert all(failure[0] == "api ap" and "507" in failure[1] for failure in load.failures), load.failures
        until("all regions have the last write", lambda: self.clients.request("us", "GET", "/v1/kv/data/large")[0] == 200)
        self.assert_no_write_is_lost("full", load)

    def boot_a_clone(self):
        host = self.hosts["eu"]
        host.run(
            "sudo systemctl stop isochrone.socket isochrone; sudo cp -a /var/lib/isochrone /var/lib/clone; sudo systemctl start isochrone"
        )
        ports = {"peer.listen": 1, "http.listen": 2, "admin.listen": 3, "redis.listen": 4, "proxy.listen": 5, "proxy.plain_listen": 6}
        moved = " ".join(f"--set {setting}=0.0.0.0:1800{port}" for setting, port in ports.items())
        serve = f"isochrone serve --config /etc/isochrone/isochrone.toml --set node.data_dir=/var/lib/clone {moved}"
        with self.load("clone") as load:
            host.run(f"sudo systemd-run --unit clone --uid isochrone --property Restart=on-failure {serve}")
            until("the clone says what to do", lambda: "runs on a copy of the disk" in host.run("sudo journalctl -u clone").stdout)
            time.sleep(15)
            host.run("sudo systemctl stop clone; sudo rm -r /var/lib/clone")
        assert not load.failures, load.failures
        self.assert_no_write_is_lost("clone", load)

    def break_the_site(self):
        def is_reported():
            assert self.clients.open("us", "/broken").status == 500
            return {"IsochroneSiteFailing", "IsochroneProblem"} <= alerts("us")

        until("there are alerts", is_reported, 120)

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

    def upgrade_under_load(self):
        self.create_cluster(self.old_package)
        for host in self.hosts.values():
            host.receive(self.package)
        with self.load("upgrade") as load:
            output = self.manual.follow("Upgrade", change=lambda script: script.replace("isochrone restart", "systemctl restart isochrone"))
            assert "finished" in output
        # A stopping daemon of 0.5.0 closes a new Redis connection without waiting for its first command.
        unread = Counter({(f"redis {region}", repr(AssertionError([b"", b""]))): 1 for region in NAMES})
        assert load.failures <= unread, load.failures
        self.assert_no_write_is_lost("upgrade", load)
        with self.load("upgraded") as load:
            self.hosts["eu"].run("sudo isochrone restart")
        assert not load.failures, load.failures
        self.assert_no_write_is_lost("upgraded", load)
        self.hosts["eu"].run("sudo systemctl stop isochrone.socket isochrone; ! pgrep -x isochrone")


def main():
    journey = Journey(*map(Path, sys.argv[1:]))
    steps = [
        journey.set_up,
        journey.use_every_listener,
        journey.sign_in,
        journey.restart_under_load,
        journey.fail_to_restart,
        journey.hang_a_daemon,
        journey.fill_a_disk,
        journey.boot_a_clone,
        journey.break_the_site,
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
