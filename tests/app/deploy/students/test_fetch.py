"""A client downloads a finished job's student from an untrusted server."""

import shutil
from unittest import mock

import pandas as pd
import pytest
from typer.testing import CliRunner

import fedkd
from fedkd.app.baselines.site_comparison import PersonalizationInputs
from fedkd.app.cli.app import app
from fedkd.app.deploy import node
from fedkd.app.deploy.approval.data_version import refresh_data
from fedkd.app.deploy.approval.decisions import reject_job
from fedkd.app.deploy.status import read_status
from fedkd.app.deploy.students import fetch, listing
from fedkd.app.deploy.students.personalize import (
    describe_gain,
    find_client,
    personalize_client,
    save_client_model,
)
from fedkd.data.bins import Bins
from fedkd.data.samples import Samples
from fedkd.errors import DataError, DeployError, ModelError, ReleaseError
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.safe_load import weights_hash
from fedkd.models.serialization import read_weights, write_weights
from fedkd.models.tabular.mlp import MLP
from tests.app.deploy.fetching import completed, download, edit_json, serve
from tests.app.deploy.outages import JOBS, Federation
from tests.errors import raises
from tests.patients import patients

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """A job in which client b paid for its statistics, but missed the generator and student."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(JOBS, "dp", (*JOBS["dp"], "labels.pos_label='ill'"))
        federation = Federation(tmp_path_factory.mktemp("fetch"), patch, "dp")
        federation.at_stage("send-student", lambda: federation.offline.add("b"))
        assert federation.work() == "completed"
    return federation


@pytest.fixture
def client(finished, tmp_path):
    return shutil.copytree(finished.root / "clients/b", tmp_path / "b", symlinks=True)


@pytest.fixture
def run(finished, tmp_path):
    copy = tmp_path / finished.id / "0"
    return RunDirectory(shutil.copytree(finished.run.root, copy, symlinks=True))


def change_weights(change):
    def forge(student):
        write_weights(student, {name: change(t) for name, t in read_weights(student).items()})

    return forge


def change_file(name, **values):
    return lambda student: edit_json(student / name, lambda content: content.update(values))


def use_other_layers(student):
    rows = fedkd.load_student(student).spec.read(patients(20), "rows")
    MLP(hidden_sizes=(7,)).build(2, seed=0, public_inputs=rows).save(student, ["ill", "well"])


def add_missing_code(name):
    def change(content):
        content.get("schema", content)["data_schema"]["missingValues"] = ["", "57"]

    return lambda student: edit_json(student / name, change)


def test_student_arrives_whole_and_for_free_even_after_a_policy_change(client, run, monkeypatch):
    ledger = (client / "state/ledger.jsonl").read_bytes()
    (client / "policy.toml").write_text("epsilon = 2")
    monkeypatch.setattr(listing, "CHUNK_BYTES", 500)
    (student,) = download(client, run)
    assert (client / "state/ledger.jsonl").read_bytes() == ledger
    sent = {file.name: file.read_bytes() for file in (run.root / "student").iterdir()}
    del sent["predictions.npz"]
    assert {file.name: file.read_bytes() for file in student.iterdir()} == sent

    shutil.rmtree(client / "state")
    ours, theirs = fedkd.load_student(client), fedkd.load_student(run.root)
    rows = patients(200, 50)
    assert ours.pos_label == "ill"
    for select in (lambda s: s.with_rule("balanced"), lambda s: s.with_rule(threshold=0.3)):
        assert (select(ours).predict(rows) == select(theirs).predict(rows)).all()


def test_client_saves_its_own_model_for_free_until_its_data_is_refreshed(client, run):
    (student,) = download(client, run)
    ledger = (client / "state/ledger.jsonl").read_bytes()
    save_client_model(client, student)
    assert (client / "state/ledger.jsonl").read_bytes() == ledger
    assert (client / "model").stat().st_mode & 0o077 == 0
    expected, comparison = personalize_client(find_client(client, None, None), client / "again")
    verdict = describe_gain(comparison, expected.class_names)
    assert f"student {student.name}: {verdict}" in read_status(client).notes
    rows = patients(200, 50)
    probs = fedkd.load_student(client / "model").predict_proba(rows)
    assert probs == pytest.approx(expected.predict_proba(rows), abs=1e-5)
    assert probs != pytest.approx(fedkd.load_student(student).predict_proba(rows), abs=1e-5)
    refresh_data(client)
    with raises(DataError, code="data_refreshed"):
        find_client(client, None, None)


def test_site_predicts_with_its_own_model_unless_that_is_of_another_job(client, run, tmp_path):
    rows = patients(20, 50)
    rows.to_csv(tmp_path / "new.csv", index=False)

    def check_predicts_with(name):
        arguments = ["predict", client, tmp_path / "new.csv", "--output", tmp_path / "out.csv"]
        result = CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)
        assert "".join(result.stderr.split()).startswith(f"Model{client / name},")
        expected = fedkd.load_student(client / name).predict_proba(rows)[:, 0]
        written = pd.read_csv(tmp_path / "out.csv").probability_ill
        assert written.to_numpy() == pytest.approx(expected, abs=1e-5)

    (student,) = download(client, run)
    check_predicts_with("student")
    save_client_model(client, student)
    check_predicts_with("model")
    newer = shutil.copytree(student, student.with_name(f"{'f' * 16}-0"))
    fetch.relink(client.resolve() / "student", newer)
    check_predicts_with("student")


def test_service_receives_the_student_without_reading_private_data(finished, client, run):
    with serve(run), mock.patch.object(Samples, "read", wraps=Samples.read) as read:
        node._receive_students(client, finished.id)
        assert not read.called and not (client / "model").exists()
        save_client_model(client, (client / "student").resolve())
        assert read.called


def test_personalization_does_not_write_to_the_cache_of_the_service(client, run):
    (student,) = download(client, run)
    with mock.patch.object(PersonalizationInputs, "read", wraps=PersonalizationInputs.read) as read:
        save_client_model(client, student)
    assert read.call_args.args[2] is None


def test_student_that_was_fetched_before_the_approval_is_checked_again(client, run):
    use_other_layers(run.root / "student")
    (client / "state").rename(client / "later")
    assert download(client, run)
    shutil.copytree(client / "later", client / "state", symlinks=True, dirs_exist_ok=True)
    with raises(ReleaseError, key="hidden_sizes"):
        download(client, run)


def test_server_cannot_swap_a_received_or_evaluated_student(finished, client, run):
    (student,) = download(client, run)
    change_weights(lambda tensor: tensor + 1)(run.root / "student")
    assert download(client, run) == [student]
    assert weights_hash(student) == weights_hash(finished.run.root / "student")
    with raises(ReleaseError, key="student"):
        download(finished.root / "clients/a", run)


@pytest.mark.parametrize(
    ("forge", "expected"),
    [
        (change_weights(lambda tensor: tensor.repeat_interleave(2)), {"code": "invalid_student"}),
        (change_weights(lambda tensor: tensor * float("nan")), {"code": "not_finite"}),
        (change_file("fedkd.json", kind="transformer"), {"key": "kind"}),
        (change_file("fedkd.json", labels=["well", "ill"]), {"key": "class_names"}),
        (use_other_layers, {"key": "hidden_sizes"}),
        (add_missing_code("inputs.json"), {"key": "schema"}),
        (add_missing_code("fedkd.json"), {"key": "schema"}),
        (Bins((0, 1, 2), (0.5, 1.5)).save, {"key": "bins"}),
        (change_file("inputs.json", columns=["name"]), {"key": "columns"}),
        (change_file("label_spec.json", original={"ill": 0, "well": 1}), {"key": "labels"}),
        (change_file("decision_rule.json", positive=1), {"key": "positive"}),
        (change_file("decision_rule.json", class_weights=[1]), {"key": "class_weights"}),
        (lambda student: (student / "decision_rule.json").unlink(), {"key": "decision_rule.json"}),
        (lambda student: (student / "README.md").write_text("\x1b[2J"), {"key": "README.md"}),
    ],
)
def test_forged_students_are_refused(client, run, forge, expected):
    forge(run.root / "student")
    with raises(ReleaseError, **expected):
        download(client, run)
    assert not list(client.glob("students/*"))
    with raises(ModelError, code="no_student"):
        fedkd.load_student(client)


def test_forged_listings_are_refused(client, run):
    def change(name, **values):
        def edit(listed):
            files = listed["students"]["0"]
            files[name] = files["README.md"] | values

        return edit

    names = "../roster.json", "/tmp/a.json", "a/../../b.json", "model.py", "model.bin", "a.json\n"
    for edit, expected in (
        (change("README.md", sha256="0" * 64), {"key": "sha256"}),
        *((change("README.md", size=size), {"key": "size"}) for size in (1, 10**6, 10**12)),
        (change("README.md", size="large"), {"code": "malformed"}),
        *((change(name), {"code": "malformed"}) for name in names),
        (lambda listed: listed["students"].update({"../..": {}}), {"code": "malformed"}),
        (lambda listed: listed.update(students={"7": listed["students"]["0"]}), {"key": "seed"}),
        (lambda listed: listed.update(job="0" * 16), {"key": "job"}),
    ):
        with raises(ReleaseError, **expected):
            download(client, run, edit=edit)
        assert not list(client.glob("students/*"))
    assert download(client, run)


@pytest.mark.parametrize("name", ["predictions.npz", "../../result.json"])
def test_server_sends_only_listed_files(run, name):
    assert (run.root / "student" / name).is_file()
    with raises(DeployError, key="file"):
        listing.read_chunk(run.root, completed(run), "0", name, 0)


def test_later_member_gets_the_student_only_by_asking(finished, client, run):
    shutil.rmtree(client / "state")
    with serve(run):
        fetch.receive_students(client, finished.id)
    assert not (client / "student").exists()
    assert download(client, run) == [(client / "student").resolve()]


def test_rejected_job_is_not_fetched(finished, client, run):
    reject_job(client, finished.id)
    with raises(DeployError, code="not_approved"):
        download(client, run)


def test_server_cannot_skip_the_checks_by_inventing_the_latest_job(client, run, monkeypatch):
    use_other_layers(run.root / "student")
    invented = listing.list_students(run.root, completed(run)).model_copy(update={"job": "0" * 12})
    monkeypatch.setattr(fetch, "_request_listing", lambda http, job: invented)
    with serve(run), raises(DeployError, code="undecided_job"):
        fetch.fetch_students(client)
    assert not (client / "student").exists()
