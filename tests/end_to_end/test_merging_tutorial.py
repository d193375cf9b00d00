"""The tutorial on merging the sites' own classifiers, with real services on this machine."""

import os
import sys
from pathlib import Path

import pytest

from fedkd.app.deploy import daemon
from fedkd.app.deploy.status import read_status
from tests.app.deploy.reviews import configure
from tests.end_to_end.deployment import free_ports
from tests.manual import page_text
from tests.shell import run_script, shell_script

SITES = ("north", "south", "east")


def without_delays(arguments):
    if arguments[:2] == ["deploy", "up"] and arguments[2] in SITES:
        configure(Path(arguments[2]), min_reply_seconds=0.05)
    return arguments


@pytest.mark.slow
@pytest.mark.long
def test_tutorial_merges_saved_pipelines_and_adds_a_class(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)
    script = shell_script(page_text("merging")).replace("18443", str(*free_ports(1)))
    try:
        outputs = run_script(script, without_delays)
    finally:
        for name in (*SITES, "server"):
            daemon.down(tmp_path / name)

    assert [job.state for job in read_status(tmp_path / "server").jobs] == ["completed"] * 2
    printed = [text for command, text in outputs.items() if command.startswith("predict")]
    labels = [[line.split()[0] for line in text.splitlines()[1:]] for text in printed]
    assert labels == [["repair"], ["fraud", "repair"]]
    assert "joblib" not in Path("job/job.toml").read_text("utf-8")
    assert "which classes the teacher has" in Path("north/consent.txt").read_text("utf-8")
