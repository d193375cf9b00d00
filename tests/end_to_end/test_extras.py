"""A missing extra is named before any training or approval, and other features work without it."""

import sys

import pytest

from fedkd._utils import imports
from fedkd.app.deploy.approval.decisions import approve_job, receive_job, review_job
from fedkd.errors import ModelError
from tests.app.deploy.jobs import submit
from tests.app.deploy.reviews import configure, deploy_reviews
from tests.errors import codes, raises, run_cli

UNKNOWN = "nobody/nothing"  # Trying to download it would raise another error.


@pytest.fixture
def uninstall(monkeypatch):
    """A function that hides every optional package."""
    return lambda: monkeypatch.setattr(imports, "find_spec", lambda _: None)


def needs(extra):
    return raises(ModelError, code="missing_package", value=extra)


def test_directory_is_not_mistaken_for_a_package(tmp_path, monkeypatch):
    (tmp_path / "datasets").mkdir()
    with needs("datasets"), monkeypatch.context() as patch:
        patch.setattr(sys, "path", [str(tmp_path)])
        patch.delitem(sys.modules, "datasets", raising=False)
        imports.require("datasets")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["check", "run"])
@pytest.mark.parametrize(
    ("scenario", "setting", "extra"),
    [
        ("generated-emotions", f"data.source='hub:{UNKNOWN}'", "datasets"),
        ("generated-emotions", f"student={{model='encoder', name='{UNKNOWN}'}}", "encoders"),
        ("generated-emotions", f"teacher={{model='transformer', name='{UNKNOWN}'}}", "encoders"),
        ("topics-synthetic", f"topics.encoder='{UNKNOWN}'", "encoders"),
    ],
)
def test_missing_extra_stops_a_command_before_any_work(  # noqa: PLR0917
    uninstall, tmp_path, command, scenario, setting, extra
):
    uninstall()
    with needs(extra):
        run_cli(command, scenario, f"--set={setting}", cwd=tmp_path)
    assert not list(tmp_path.rglob("clients"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    ["quickstart", "knot-synthetic", "lelp-synthetic", "topics-synthetic", "topics-quickstart"],
)
def test_readme_scenarios_need_no_extra(uninstall, tmp_path, scenario):
    uninstall()
    run_cli("check", scenario, "--set=seeds=[0]", cwd=tmp_path)


def assert_cannot_approve(client, job, extra):
    assert not receive_job(client, job.to_bytes())
    review = review_job(client, job.id)
    assert "refused" in codes(review) and f".[{extra}]" in review[-1]
    with needs(extra):
        approve_job(client, job.id)


def test_site_needs_the_extra_of_its_teacher(uninstall, tmp_path):
    client = deploy_reviews(tmp_path / "deployment")
    job = submit(tmp_path / "deployment")
    configure(client, teacher={"model": "encoder", "name": UNKNOWN})
    uninstall()
    assert_cannot_approve(client, job, "encoders")
    with needs("encoders"):
        run_cli("check", client)


@pytest.mark.slow
def test_site_needs_the_extra_of_a_student_that_it_receives(uninstall, tmp_path):
    client = deploy_reviews(tmp_path / "deployment", "allow = ['defaults', 'student_evaluation']")
    job = submit(tmp_path / "deployment", "clients.evaluate_student=true")
    student = {"model": "encoder", "name": UNKNOWN}
    job = job.model_copy(update={"scenario": job.scenario | {"student": student}})
    job = job.from_bytes(job.to_bytes())
    uninstall()
    assert_cannot_approve(client, job, "encoders")
