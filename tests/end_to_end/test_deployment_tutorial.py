"""The deployment tutorial, with real services on this machine.

A soak test in ``test_wheel.py`` also runs it from the wheel, with a network namespace per machine.
"""

import os
import re
import sys
from pathlib import Path

import pytest

from fedkd.app.deploy import daemon
from fedkd.app.deploy.spending import read_spending
from fedkd.app.deploy.status import read_status
from tests.app.deploy.reviews import configure
from tests.end_to_end.deployment import free_ports
from tests.shell import run_script, shell_script
from tests.subprocess_site.seeded_secrets import SEED_VARIABLE

PAGE = (Path(__file__).parents[2] / "docs/deploy.md").read_text("utf-8")
SITES = ("north", "south", "east")


def shrink(arguments: list[str]) -> list[str]:
    """Run two rounds on few synthetic rows, without the baselines or long reply delays."""
    if arguments[:2] == ["deploy", "up"] and arguments[2] in SITES:
        configure(Path(arguments[2]), min_reply_seconds=0.05)
    if arguments[0] != "run":
        return arguments
    changes = ["algorithm.rounds=2", "data.transfer.max_samples=400", "run.baselines=false"]
    return [*arguments, *(f"--set={change}" for change in changes)]


def without_dp(page: str) -> str:
    """Make the changes that the page's section "Without DP" describes."""
    page = re.sub(r'^```toml title="Append.*?^```', "", page, flags=re.S | re.M)
    return page.replace("--epsilon 3", "--without-dp").replace("job --job", "job --job --bounded")


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.usefixtures("blank_charts")
@pytest.mark.parametrize("has_dp", [True, False], ids=["dp", "without-dp"])
def test_tutorial_completes_its_job_and_predicts_at_a_site(tmp_path, monkeypatch, has_dp):
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv(SEED_VARIABLE, "0")
    monkeypatch.chdir(tmp_path)
    script = shell_script(PAGE if has_dp else without_dp(PAGE))
    try:
        outputs = run_script(script.replace("18443", str(*free_ports(1))), shrink)
    finally:
        for name in (*SITES, "server"):
            daemon.down(tmp_path / name)

    (job,) = read_status(tmp_path / "server").jobs
    assert (job.state, len(job.participants), job.shortfall) == ("completed", 3, [])
    label, probability, *_ = outputs["predict north 72 140"].splitlines()[-1].split()
    assert label == "ill"
    assert float(probability) > 0.8
    spent = pytest.approx(1, abs=0.01) if has_dp else None
    assert [(s.client, s.epsilon) for s in read_spending(tmp_path / "server")] == [
        (site, spent) for site in sorted(SITES)
    ]
    for site in SITES if has_dp else ():
        (spending,) = read_spending(tmp_path / site)
        assert (spending.epsilon, spending.remaining) == (spent, pytest.approx(2, abs=0.01))
