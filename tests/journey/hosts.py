"""Debian hosts with systemd behind 1:1 NAT. This process's network namespace is their router and the workstation, and has no way out."""

import contextlib
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

NAMES = ["us", "eu", "ap"]
SERVICES = "198.51.100.1"
DNS = "203.0.113.53"
# One client in each of the networks in deploy/gdnsd/config.
CLIENTS = {"us": "192.0.2.1", "eu": "192.0.2.65", "ap": "192.0.2.129"}
PUBLIC = {name: f"203.0.113.{number}" for number, name in enumerate(NAMES, 1)}
HOSTS_FILE = f"127.0.0.1 localhost us eu ap\n{SERVICES} app.internal login.internal ca.internal\n" + "".join(
    f"{address} {name}.example.net\n" for name, address in PUBLIC.items()
)
CGROUPS = [path for name in ("systemd", "unified") if (path := Path("/sys/fs/cgroup", name)).is_dir()] or [Path("/sys/fs/cgroup")]


def run(*words, check=True, timeout=180, **options):
    """Returns the exit code and the output."""
    words = [str(word) for word in words]
    done = subprocess.run(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=timeout, check=False, **options)
    assert not check or done.returncode == 0, f"{' '.join(words)} exited with {done.returncode}:\n{done.stdout}"
    return done


def until(what, holds, seconds=60):
    """Returns how long it took."""
    began = time.monotonic()
    while not holds():
        assert time.monotonic() < began + seconds, f"not within {seconds} s: {what}"
        time.sleep(0.2)
    return time.monotonic() - began


def private(name):
    return f"10.0.{NAMES.index(name) + 1}.2"


def start_router(work):
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    (work / "hosts").write_text(HOSTS_FILE)
    run("mount", "--bind", work / "hosts", "/etc/hosts")
    run("ip", "link", "set", "lo", "up")
    for address in [SERVICES, DNS, *CLIENTS.values()]:
        run("ip", "address", "add", address, "dev", "lo")
    # A route must exist before NAT applies.
    run("ip", "route", "add", "203.0.113.0/24", "dev", "lo", "src", SERVICES)
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    inward = "".join(f"ip daddr {PUBLIC[name]} dnat to {private(name)}; " for name in NAMES)
    outward = "".join(f"ip saddr {private(name)} snat to {PUBLIC[name]}; " for name in NAMES)
    rules = f"""table ip router {{
        chain inward {{ type nat hook prerouting priority -100; {inward} }}
        chain own {{ type nat hook output priority -100; {inward} }}
        chain outward {{ type nat hook postrouting priority 100; {outward} }}
        chain faults {{ type filter hook input priority 0; }}
    }}"""
    run("nft", "-f", "-", input=rules)
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", work / "ssh-key")
    options = f"-F /dev/null -l admin -i {work}/ssh-key -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=error"
    (work / "bin").mkdir()
    (work / "bin/ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} {options} "$@"\n')
    (work / "bin/ssh").chmod(0o755)
    os.environ["PATH"] = f"{work}/bin:{os.environ['PATH']}"


def remove_cgroup(top):
    for path in sorted((path for path in top.rglob("*") if path.is_dir()), reverse=True):
        path.rmdir()
    top.rmdir()


class Host:
    """A new machine, on which the user admin has sudo and `package`."""

    count = 0

    def __init__(self, name, base, work, package):
        Host.count += 1
        self.name = name
        self.id = f"{name}{Host.count}"
        self.top = work / self.id
        self.root = self.top / "root"
        self.home = self.root / "home/admin"
        for part in ("upper", "work", "root"):
            (self.top / part).mkdir(parents=True)
        run("mount", "-t", "overlay", "overlay", "-o", f"lowerdir={base},upperdir={self.top}/upper,workdir={self.top}/work", self.root)
        self.prepare_files(work)
        self.receive(package)
        self.connect()
        self.cgroups = [top / f"isochrone-journey-{self.id}" for top in CGROUPS]
        for cgroup in self.cgroups:
            cgroup.mkdir(exist_ok=True)
        enter = "".join(f"echo $$ > {cgroup}/cgroup.procs; " for cgroup in self.cgroups)
        boot = (
            f"exec systemd-nspawn -b -D {self.root} -M {name} --register=no --keep-unit --link-journal=no --resolv-conf=off "
            f"--timezone=off --console=read-only --network-namespace-path=/run/netns/{self.id}"
        )
        with (self.top / "console").open("w") as console:
            self.nspawn = subprocess.Popen(
                ["sh", "-c", enter + boot], stdin=subprocess.DEVNULL, stdout=console, stderr=console, start_new_session=True
            )

    def prepare_files(self, work):
        (self.root / "etc/hosts").write_text(HOSTS_FILE)
        (self.root / "etc/hostname").write_text(self.name)
        (self.root / "etc/resolv.conf").write_text(f"nameserver {DNS}\n")
        (self.root / "etc/sudoers.d/admin").write_text("admin ALL=(ALL) NOPASSWD: ALL\n")
        run("chroot", self.root, "useradd", "--create-home", "--shell", "/bin/bash", "--password", "*", "admin")
        (self.home / ".ssh").mkdir()
        shutil.copy(work / "ssh-key.pub", self.home / ".ssh/authorized_keys")
        shutil.copy(work / "ca.crt", self.root / "usr/local/share/ca-certificates/journey.crt")
        run("chroot", self.root, "update-ca-certificates")

    def connect(self):
        address = private(self.name)
        gateway = address[:-1] + "1"
        run("ip", "netns", "add", self.id)
        run("ip", "link", "add", self.name, "type", "veth", "peer", "eth0", "netns", self.id)
        run("ip", "address", "add", f"{gateway}/24", "dev", self.name)
        run("ip", "link", "set", self.name, "up")
        setup = f"link set lo up\naddress add {address}/24 dev eth0\nlink set eth0 up\nroute add default via {gateway}\n"
        run("ip", "-n", self.id, "-batch", "-", input=setup)

    def receive(self, package):
        for earlier in self.home.glob("*.deb"):
            earlier.unlink()
        shutil.copy(package, self.home)

    def wait_for_boot(self):
        until(f"{self.name} boots", lambda: self.run("sudo systemctl is-system-running", check=False).stdout.strip() == "running")
        return self

    def run(self, script, check=True):
        return run("ssh", "-o", "ConnectTimeout=2", f"{self.name}.example.net", f"set -eo pipefail; {script}", check=check, input="")

    def kill(self):
        """Like a power loss."""
        if self.nspawn.poll() is not None:
            return
        run("ip", "link", "delete", self.name)
        for child in Path(f"/proc/{self.nspawn.pid}/task/{self.nspawn.pid}/children").read_text().split():
            os.kill(int(child), signal.SIGKILL)
        self.nspawn.wait(30)
        for cgroup in self.cgroups:
            with contextlib.suppress(OSError):
                remove_cgroup(cgroup)
