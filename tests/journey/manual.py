"""Runs the commands of docs/production.md where its comments say."""

import re
import subprocess
from pathlib import Path

from hosts import run

TOP = Path(__file__).resolve().parents[2]


def section(page, heading):
    text = (TOP / "docs" / page).read_text()
    return re.search(rf"^#+ {re.escape(heading)}\n(.*?)(?=^##+ |\Z)", text, re.M | re.S)[1]


def code(page, heading, language):
    return re.search(rf"^```{language}\n(.*?)^```", section(page, heading), re.M | re.S)[1]


class Manual:
    def __init__(self, hosts, workstation):
        self.hosts = hosts
        self.workstation = workstation
        self.values = {}
        self.commands = 0
        self.edits = 0

    def follow(self, heading, page="production.md", change=lambda script: script):
        """Returns the output. `change` adapts a script, for a release that lacks some of its flags."""
        output = ""
        for places, script in re.findall(r"^# On (.*?)\n(.*?)(?=^# On |\Z)", code(page, heading, "bash"), re.M | re.S):
            for place in re.split(", | and ", places):
                commands = re.findall(r"^(?:.*<<END\n(?s:.*?)^END|.+)$", change(script), re.M)
                for command in commands:
                    output += self.run(place, command)
        return output

    def run(self, place, command):
        is_edit = command.startswith("cat >>") or " sed " in command
        self.edits += is_edit
        self.commands += not is_edit
        for name, value in self.values.items():
            command = command.replace(f" {name} ", f" {value} ")
        if place != "your workstation":
            output = self.hosts[place].run(command).stdout
        elif command.endswith("&"):
            with (self.workstation / "background.log").open("a") as log:
                subprocess.run(["bash", "-c", command], cwd=self.workstation, stdout=log, stderr=log, check=True)
            output = ""
        else:
            output = run("bash", "-eo", "pipefail", "-c", command, cwd=self.workstation, input="").stdout
        if token := re.search(r"isochrone join (\S+) --region", output):
            self.values["TOKEN"] = token[1]
        if command == "sudo isochrone members":
            self.values["OLD"] = re.search(r"^(\w+) +us-east", output, re.M)[1]
        return output
