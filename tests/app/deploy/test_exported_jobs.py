"""From a simulation to its job, and what a client's consent to an invitation does not cover."""

import os
import shutil
import tomllib
from pathlib import Path
from unittest import mock

import pandas as pd
import pytest
from typer.main import get_command
from typer.testing import CliRunner

import fedkd
from clients.site import LocalSite
from fedkd._utils.files import read_json, write_json
from fedkd.app.cli.app import app
from fedkd.app.deploy.approval.data_version import has_changed
from fedkd.app.deploy.approval.decisions import approve_job, receive_job, reject_job
from fedkd.app.deploy.enrollment import Invitation
from fedkd.app.deploy.node import PENDING, REJECTED, read_decision
from fedkd.app.deploy.scheduler import prepare_job
from fedkd.app.engines.inline import InlineGrid
from fedkd.app.report.leakage import describe_sent
from fedkd.app.report.page import write_report
from fedkd.app.run.job_export import describe_export, export_job
from fedkd.app.scenario.load import dump_scenario, read_scenario
from fedkd.errors import (
    ArgumentError,
    BudgetError,
    DataError,
    DeployError,
    PolicyError,
    ScenarioError,
)
from fedkd.federation.privacy.accountant import compute_epsilon
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.policy import read_client_policy
from fedkd.federation.protocol.job import Job
from fedkd.federation.protocol.roster import read_roster
from fedkd.results.seed_result import load_results
from fedkd.results.seed_warnings import describe_shortfall
from server.run import run_seed
from tests.app.deploy.fetching import download, edit_json
from tests.app.deploy.jobs import deployed_client_app, details, server_run
from tests.errors import events, raises
from tests.patients import PATIENT_SCHEMA, patients, stays
from tests.topics.small_run import DISTILLED, themed_sites
from tests.topics.synthetic import themed_texts

SITES = {name: patients(253, seed) for seed, name in enumerate(("east", "north", "south"))}
EAST = Path("clients/east")
CONSENT = "--without-dp --yes"
SECURE = "privacy.secure_aggregation=true"
DECLARED = "data.schema=public.json"
PRIVATE = "privacy.epsilon=1", "algorithm={}", DECLARED


def cli(command: str, answers: str | None = None) -> str:
    umask = os.umask(0o022)
    try:
        result = CliRunner().invoke(app, command, answers, catch_exceptions=False)
    finally:
        os.umask(umask)
    assert result.exit_code == 0, result.output
    return result.output


@pytest.fixture(scope="module")
def result(tmp_path_factory):
    settings = {
        "run": {"output_dir": tmp_path_factory.mktemp("runs"), "baselines": False},
        "data.transfer.max_samples": 400,
        "algorithm.rounds": 2,
        "teacher.max_steps": 10,
        "student.epochs": 15,
    }
    return fedkd.fit(SITES, "outcome", overrides=settings)


@pytest.fixture(autouse=True)
def _exported(result, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, rows in SITES.items():
        rows.to_csv(f"{name}.csv", index=False)
    write_json(Path("public.json"), {"fields": PATIENT_SCHEMA["fields"][:-1]})
    result.export_job("job", bounded=False)


def invite(*overrides: str) -> None:
    changes = " ".join(f"--set {override}" for override in overrides)
    cli(f"deploy invite server east north south --server localhost --job job/job.toml {changes}")


def join(options: str = CONSENT, answers: str | None = None, name: str = "east") -> None:
    file = Path(f"server/invitations/{name}.json")
    options += f" --fingerprint {Invitation.read(file).fingerprint} --set min_reply_seconds=0"
    cli(f"deploy join clients/{name} {file} --data {name}.csv {options}", answers)


def trust(name: str) -> None:
    fingerprint = read_roster(Path("server")).fingerprint
    cli(f"deploy trust clients/{name} server/roster.json", fingerprint)


def enroll(*overrides: str, east: str = CONSENT, trusting=SITES) -> None:
    invite(*overrides)
    for name in SITES:
        join(east if name == "east" else CONSENT, name=name)
    cli(f"deploy admit server {' '.join(f'clients/{name}/application.json' for name in SITES)}")
    for name in trusting:
        trust(name)


def submit(*overrides: str) -> Job:
    scenario = dump_scenario(read_scenario("job/job.toml", overrides))
    status = prepare_job(Path("server").resolve(), scenario)
    return Job.from_bytes(Path("server", status.runs[0]).with_name("job.json").read_bytes())


def deploy(job: Job, names=SITES):
    assert all(receive_job(Path("clients", name).resolve(), job.to_bytes()) for name in names)
    run = server_run(Path.cwd(), job)
    config = {"seed": 0, "run-folder": str(run.root)}
    grid = InlineGrid(deployed_client_app(Path.cwd(), job.clients), len(SITES), config)
    run_seed(grid, read_scenario(run.scenario).plan, 0, run)
    return run


def test_deploy_has_at_most_twenty_commands():
    assert len(get_command(app).commands["deploy"].commands) <= 20


def test_export_lists_every_drafted_column_and_has_no_path(result):
    notices = export_job(result.seeds[0], Path("other"), bounded=False)
    columns = SITES["east"].columns.drop("outcome")
    assert details(notices, "derived_value", "title") >= {f"column {c!r}" for c in columns}
    assert not details(notices, "differs", "key")
    names = sorted(file.name for file in Path("other").iterdir())
    assert names == ["REVIEW.txt", "job.toml", "schema.json"]
    printed = describe_export(Path("other"), notices)
    assert len(printed.splitlines()) == 2 and "other/REVIEW.txt" in printed
    assert all(repr(column) in Path("other/REVIEW.txt").read_text() for column in columns)
    assert "/" not in Path("other/job.toml").read_text()
    fedkd.plan("other/job.toml")
    with raises(ArgumentError, key="folder"):
        result.export_job("other", bounded=False)


@pytest.mark.slow
def test_bound_has_no_default_in_an_export_or_a_job(result):
    with raises(ArgumentError, key="bounded", value=True):  # A round may have two of three sites.
        result.export_job("other")
    with raises(ArgumentError, key="--bounded"):
        cli(f"export {result.folder} other --job", "\n")
    cli(f"export {result.folder} other --job", "yes")
    assert read_scenario("other/job.toml").plan.algorithm.bounded is True
    notices = export_job(result.seeds[0], Path("third"), bounded=True)
    assert details(notices, "differs", "key") == {"algorithm.bounded"}
    with raises(ScenarioError, key="algorithm.bounded"):
        invite("algorithm={rounds=2}")
    with raises(ScenarioError, key="algorithm.bounded"):
        cli("check job/job.toml --set algorithm={rounds=2}")
    assert not Path("server").exists()


@pytest.mark.parametrize("overrides", [[], ["algorithm.rounds=1"], ["privacy.epsilon=8"]])
def test_algorithm_does_not_depend_on_the_backend(overrides):
    inline, remote = (
        read_scenario("no-public-data", [*overrides, f"run.backend={backend}"]).plan.algorithm
        for backend in ("inline", "remote")
    )
    assert inline == remote


@pytest.mark.slow
def test_consent_runs_the_simulated_job_once_and_no_other(result):
    enroll()
    assert not read_client_policy(EAST).approval.automatic
    for change in ("seeds=[1]", "algorithm.rounds=3"):
        assert not receive_job(EAST, submit(change).to_bytes())
    run = deploy(submit())
    assert not describe_shortfall({"0": run.warnings()})
    new = patients(1000, 9)
    agree = fedkd.load_student(run.root).predict(new) == result.student.predict(new)
    assert agree.mean() > 0.85
    assert not receive_job(EAST, submit().to_bytes())


@pytest.mark.slow
def test_consent_needs_the_roster_and_the_reviewed_policy_and_data():
    enroll(trusting=())
    job = submit().to_bytes()
    with raises(DeployError, key="--fingerprint"):
        cli(f"deploy trust {EAST} server/roster.json")
    assert not receive_job(EAST, job)
    trust("east")
    for file in (EAST / "policy.toml", Path("east.csv")):
        text = file.read_text()
        file.write_text(text + text.splitlines()[-1])
        assert not receive_job(EAST, job)
        file.write_text(text)
    assert receive_job(EAST, job)


@pytest.mark.slow
def test_rejection_ends_the_consent_and_the_report_opens_with_the_missing_site():
    enroll(trusting=["north", "south"])
    job = submit()
    receive_job(EAST, job.to_bytes())
    assert read_decision(EAST, job.id) == PENDING
    reject_job(EAST, job.id)
    assert read_decision(EAST, job.id) == REJECTED
    trust("east")
    assert not receive_job(EAST, submit().to_bytes())
    run = deploy(job, ["north", "south"])
    assert events(run, code="missing_clients")[0]["clients"] == ["east"]
    page = write_report(run.root.parent).read_text()
    assert "from east" in page.partition("</h1>")[2].partition("</p>")[0]


@pytest.mark.slow
def test_own_policy_is_kept_and_its_site_is_named_for_ending_secure_rounds():
    policy = "allow_without_dp = true\nallow = ['defaults', 'exact_statistics']\n"
    Path("own.toml").write_text(policy)
    enroll(SECURE, east="--policy own.toml --yes")
    invite()
    with raises(DeployError, key="DIR"):
        join()
    assert (EAST / "policy.toml").read_text() == policy
    first = describe_shortfall({"0": deploy(submit(SECURE)).warnings()})[0]
    assert "east" in first and "north" not in first


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "answers", "error", "fields"),
    [
        ("--yes", None, PolicyError, {"key": "--epsilon"}),
        ("", "yes\nyes", PolicyError, {"key": "--epsilon"}),
        (f"{CONSENT} --epsilon 1", None, PolicyError, {"key": "--epsilon"}),
        ("--epsilon 0 --yes", None, PolicyError, {"key": "--epsilon"}),
        ("--without-dp", None, DeployError, {"code": "no_consent"}),
        ("", "waive\nno", DeployError, {"code": "no_consent"}),
        (f"{CONSENT} --data absent.csv", None, DeployError, {"key": "--data"}),
        (f"{CONSENT} --data narrow.csv", None, DataError, {}),
        ("--epsilon 3 --yes", None, PolicyError, {"key": "--epsilon", "code": "job_without_dp"}),
        ("", "3\nyes", PolicyError, {"key": "--epsilon", "code": "job_without_dp"}),
    ],
)
def test_join_leaves_nothing_without_a_decision_consent_and_valid_data(
    options, answers, error, fields
):
    invite()
    pd.read_csv("east.csv").iloc[:, [0, -1]].to_csv("narrow.csv", index=False)
    with raises(error, **fields):
        join(options, answers)
    assert not list(Path().glob("clients/*"))


def test_join_with_a_budget_needs_the_columns_of_the_job():
    invite(*PRIVATE)
    pd.read_csv("east.csv").iloc[:, [0, -1]].to_csv("narrow.csv", index=False)
    with raises(DataError):
        join("--epsilon 1 --yes --data narrow.csv")
    assert not list(Path().glob("clients/*"))


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_sites_with_any_budget_complete_a_job_that_is_exported_again_with_dp(secure):
    invite()
    with raises(PolicyError, code="job_without_dp"):
        join("--epsilon 3 --yes")
    settings = {"data.transfer.max_samples": 400, "student.epochs": 15, "run.baselines": False}
    if secure:
        settings |= {"privacy.secure_aggregation": True, "privacy.spare_clients": 0}
    private = fedkd.fit(SITES, "outcome", epsilon=3, schema=PATIENT_SCHEMA, overrides=settings)
    shutil.rmtree("job")
    assert ("secure aggregation" in " ".join(describe_sent(load_results(private.folder)))) == secure
    private.export_job("job")
    invite()
    for name, epsilon in zip(SITES, (1, 3, 8), strict=True):
        collusion = "--max-unmasked-epsilon 20" if secure else ""
        join(f"--epsilon {epsilon} {collusion} --yes", name=name)
        cli(f"deploy admit server clients/{name}/application.json")
    for name in SITES:
        trust(name)
    run = deploy(submit())
    assert not describe_shortfall({"0": run.warnings()})
    limits = (1, 1, 1) if secure else (1, 3, 3)  # A secure sum has the strictest site's noise.
    for name, limit in zip(SITES, limits, strict=True):
        client = Path("clients", name)
        spent = compute_epsilon(open_budget(client / "state", "").ledger.events, 1e-5)
        assert 0.9 * limit < spent <= limit
        assert "votes" in read_client_policy(client).allow
        assert download(client, run)


@pytest.mark.slow
def test_consent_covers_a_start_from_an_earlier_student():
    enroll()
    job = Job(**dict(submit()) | {"ancestors": ("0" * 16,)}).to_bytes()
    assert receive_job(EAST, job)


@pytest.mark.slow
def test_log_says_why_the_consent_does_not_cover_a_job():
    enroll()
    with mock.patch("fedkd.app.deploy.approval.decisions.logger") as logger:
        assert not receive_job(EAST, submit("algorithm.rounds=3").to_bytes())
    assert logger.warning.call_args.args[-1].code == "other_job"


@pytest.mark.slow
@pytest.mark.parametrize(("options", "size"), [(CONSENT, 317), ("--epsilon 1 --yes", 250)])
def test_refreshed_application_has_the_new_size_unless_that_is_private(options, size):
    enroll(*(() if options == CONSENT else PRIVATE), east=options)
    patients(317).to_csv("east.csv", index=False)
    cli(f"deploy refresh {EAST}")
    cli(f"deploy admit server {EAST}/application.json")
    assert read_roster(Path("server")).active["east"].num_samples == size
    edit_json(EAST / "application.json", lambda values: values.update(num_samples=9999))
    with raises(DeployError, code="not_invited"):
        cli(f"deploy admit server {EAST}/application.json")


@pytest.mark.slow
def test_only_the_operator_sets_the_budget_and_accepts_collusion():
    privacy = "privacy.epsilon=50", "privacy.max_unmasked_epsilon=99", "privacy.spare_clients=0"
    invite(*privacy, SECURE, "algorithm={}", DECLARED)
    with raises(BudgetError, key="--max-unmasked-epsilon"):
        join("--epsilon 2 --yes")
    join("--max-unmasked-epsilon 4", "2\nyes")
    policy = read_client_policy(EAST)
    assert (policy.epsilon, policy.max_unmasked_epsilon, policy.allow_without_dp) == (2, 4, False)
    assert read_json(EAST / "application.json")["num_samples"] == 250
    write_json(Path("larger.json"), read_json(EAST / "application.json") | {"num_samples": 9999})
    with raises(DeployError, code="not_invited"):
        cli("deploy admit server larger.json")


def test_invitation_cannot_install_code_as_the_teacher():
    invite()
    file = Path("server/invitations/east.json")
    invitation = read_json(file)
    Path("evil.py").write_text("open('stolen', 'w')")
    invitation["job"]["scenario"]["teacher"] = {"model": "callable", "function": "evil.py:run"}
    write_json(file, invitation)
    with raises(PolicyError, key="teacher.model"):
        join()
    join(f"{CONSENT} --set teacher.model=mlp")
    assert not Path("stolen").exists() and "evil" not in (EAST / "client.toml").read_text()


def test_only_the_operator_says_who_the_people_are():
    visits = range(len(SITES["east"]))
    rows = SITES["east"].assign(visit=visits, patient=[visit % 50 for visit in visits])
    rows.to_csv("east.csv", index=False)
    Path("own.toml").write_text("epsilon = 1\nunit = 'person'\n")
    invite(*PRIVATE, "data.group_column=visit")
    for choice in ("--policy own.toml", "--epsilon 1"):
        with raises(PolicyError, key="data.group_column", value="visit"):
            join(f"{choice} --yes")
    join("--epsilon 1 --yes --set data.group_column=patient")
    assert tomllib.loads((EAST / "client.toml").read_text())["data"]["num_people"] == 50


@pytest.mark.slow
def test_job_with_dp_needs_a_declared_schema_at_every_door(result):
    options = "--set privacy.epsilon=1 --set algorithm={}"
    with raises(ScenarioError, key="data.schema", code="schema_required"):
        cli(f"export {result.folder} other --job --bounded {options}")
    with raises(ScenarioError, key="data.schema", code="schema_required"):
        invite(*PRIVATE[:2])
    assert not (Path("other").exists() or Path("server").exists())
    enroll()
    with raises(ScenarioError, key="data.schema", code="schema_required"):
        submit(*PRIVATE[:2])

    cli(f"export {result.folder} other --job --bounded {options} --set {DECLARED}")
    exported = read_json(Path("other/schema.json"))
    assert exported["fields"][0]["constraints"] == {"minimum": 18, "maximum": 99}
    cli("deploy invite server east north south --job other/job.toml")


@pytest.mark.slow
def test_job_with_dp_needs_declared_bins():
    for seed, name in enumerate(SITES):
        stays(100, seed).to_csv(f"{name}.csv", index=False)
    cli("init east.csv north.csv south.csv stay.toml --label target --bins 3")
    command = "deploy invite server east north south --server localhost --job stay.toml"
    command += f" --set privacy.epsilon=1 --set {DECLARED} --set data.source=[]"
    command += " --set clients={count=3}"
    with raises(ScenarioError, key="labels.bins", code="drafted_bins"):
        cli(command)
    cli(f"{command} --set labels={{bins=[0,4,7,12]}}")


def with_patients(name="east"):
    """Give a site's file a column that the job does not read, with five rows for each ID."""
    rows = SITES[name].assign(patient_id=[f"P{row // 5:03}" for row in range(253)])
    rows.to_csv(f"{name}.csv", index=False)


@pytest.mark.slow
@pytest.mark.parametrize(("answer", "size"), [("patient_id", 50), ("false", 250), ("'\"\"'", 250)])
def test_join_with_dp_asks_about_repeated_ids(answer, size):
    with_patients()
    invite(*PRIVATE, "data.group_column='\"\"'")  # The coordinator cannot answer for the site.
    for choice in ("--epsilon 1", "--without-dp"):
        with raises(DataError, key="data.group_column", value="patient_id"):
            join(f"{choice} --yes")
    assert not EAST.exists()
    join(f"--epsilon 1 --yes --set data.group_column={answer}")
    assert read_json(EAST / "application.json")["num_samples"] == size


@pytest.mark.slow
def test_approval_with_dp_asks_about_ids_that_new_data_have():
    enroll(*PRIVATE, east="--epsilon 1 --yes")
    with_patients()
    cli(f"deploy refresh {EAST}")
    job = submit(*PRIVATE)
    assert not receive_job(EAST, job.to_bytes())
    with raises(DataError, key="data.group_column", value="patient_id"):
        approve_job(EAST, job.id)
    with raises(DataError, key="data.group_column", value="patient_id"):
        cli(f"check {EAST}")
    assert not open_budget(EAST / "state", "").ledger.events

    say_that_rows_are_people()
    assert not has_changed(EAST), "the answer must not discard teachers that are paid for"
    approve_job(EAST, job.id)


@pytest.mark.slow
def test_job_that_expects_groups_needs_an_answer_even_without_dp():
    enroll()
    job = submit("data.group_column=patient")
    assert not receive_job(EAST, job.to_bytes())
    with raises(DataError, code="missing_group_column"):
        approve_job(EAST, job.id)
    say_that_rows_are_people()
    approve_job(EAST, job.id)


def say_that_rows_are_people():
    file = EAST / "client.toml"
    file.write_text(file.read_text().replace("[data]\n", "[data]\ngroup_column = false\n"))


@pytest.mark.slow
def test_only_the_operator_accepts_client_level_accounting():
    patients(100, 9).drop(columns="outcome").to_csv("public.csv", index=False)
    public = "data.source=public.csv", "data.labeled=false", "data.transfer={}"
    invite(*public, "privacy.epsilon=1", "privacy.unit=client", "algorithm={rounds=1}", DECLARED)
    with raises(PolicyError, code="weaker_unit"):
        join("--epsilon 1 --yes")
    Path("own.toml").write_text("epsilon = 1\nunit = 'client'\n")
    join("--policy own.toml --yes")


@pytest.mark.slow
def test_public_size_does_not_count_the_rows_that_the_invitation_selects():
    invite(*PRIVATE, "data.label_column=secret")
    for name, num_selected in (("east", 40), ("north", 251)):
        secret = ["ill"] * num_selected + ["other"] * (253 - num_selected)
        SITES[name].assign(secret=secret).to_csv(f"{name}.csv", index=False)
    with raises(PolicyError, key="data.num_samples", value=40):
        join("--epsilon 1 --yes")
    join("--epsilon 1 --yes --set data.num_samples=250")
    join("--epsilon 1 --yes", name="north")
    for name in ("east", "north"):
        assert read_json(Path("clients", name, "application.json"))["num_samples"] == 250


@pytest.mark.slow
@pytest.mark.parametrize("has_public", [False, True])
def test_exported_topic_job_gives_the_simulated_topics(has_public, monkeypatch):
    seed = LocalSite.seed  # A deployed teacher's is secret, so it would differ.
    monkeypatch.setattr(LocalSite, "seed", lambda site, purpose, **_: seed(site, purpose))
    sites = {
        name: frame.assign(lemmas=frame["text"].str.upper())
        for name, frame in zip(SITES, themed_sites().values(), strict=True)
    }
    for name, frame in sites.items():
        frame.to_csv(f"{name}.csv", index=False)
    settings = {"run.baselines": False, "topics.vocabulary.max_size": 100, "data.test_size": 0}
    if has_public:
        themed_texts({"ice": 25, "sun": 25}, seed=4).to_csv("public.csv")
        settings |= DISTILLED | {"topics.public_fraction": None}
        settings["data.transfer.source"] = "public.csv"
    else:
        settings["topics.words_column"] = "lemmas"
    simulated = fedkd.fit(sites, topics=4, text="text", overrides=settings)
    shutil.rmtree("job")
    simulated.export_job("job")
    if has_public:
        Path("public.csv").unlink()  # The job has its own copy.
    enroll()
    job = submit()
    assert len(job.public[0].transfer) == 50 * has_public
    assert fedkd.load_student(deploy(job).root).top_words() == simulated.student.top_words()


@pytest.mark.slow
def test_topic_job_is_not_exported_with_the_sites_own_documents():
    settings = {"algorithm.name": "topic-clusters", "topics.public_fraction": 0.3}
    simulated = fedkd.fit(themed_sites(), topics=4, overrides=settings | {"run.baselines": False})
    with raises(ScenarioError, key="data.transfer.from"):
        simulated.export_job("other")
