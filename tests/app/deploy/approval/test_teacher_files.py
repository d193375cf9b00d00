"""An approval holds only for the pretrained teacher that the operator has seen."""

import os
from unittest.mock import Mock

import joblib
import numpy as np
import pytest
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.naive_bayes import MultinomialNB
from sklearn.pipeline import make_pipeline

from fedkd.app.deploy.approval.data_version import refresh_data
from fedkd.app.deploy.approval.decisions import pending_jobs, receive_job
from fedkd.app.deploy.worker import Worker
from fedkd.data.types.storage import fingerprint
from fedkd.errors import DeployError, PolicyError
from fedkd.federation.agreement import is_approved, write_agreement
from fedkd.federation.protocol.release import ARRAYS
from fedkd.federation.teacher_files import TeacherFiles
from fedkd.models.teachers import frozen
from tests.app.deploy.coordinator import ask
from tests.app.deploy.federation import set_policy
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import WORDS, configure, deploy_reviews
from tests.errors import assert_refused, raises


def save_teacher(client, *, is_swapped=False):
    model = make_pipeline(CountVectorizer(), MultinomialNB())
    model.fit([*WORDS.values()], sorted(WORDS, reverse=is_swapped))
    joblib.dump(model, client / "model.joblib")
    return model


@pytest.fixture
def client(tmp_path):
    client = deploy_reviews(tmp_path / "d")
    save_teacher(client)
    configure(client, teacher={"model": "frozen", "name": "model.joblib"})
    return client


def predict(client, job):
    transfer_id = fingerprint(job.public[0].transfer)
    return ask(client, job.runs[0], "predict_transfer", transfer_id=transfer_id)


def assert_answers_as(model, client, job):
    expected = model.predict_proba(list(job.public[0].transfer)[:50])
    probs = predict(client, job)[ARRAYS]["probs"].numpy()
    np.testing.assert_allclose(probs, expected, atol=0.01)


def test_changed_teacher_needs_another_approval_and_never_joins_the_old_ones_answers(client):
    approve(client, job := submit(client.parents[1]))
    ask(client, job.runs[0], "query.describe")
    swapped = save_teacher(client, is_swapped=True)
    assert_refused(predict(client, job), PolicyError, code="not_approved")
    assert pending_jobs(client) == [job.id]
    refresh_data(client)
    approve(client, job)
    assert_answers_as(swapped, client, job)

    save_teacher(client)
    refresh_data(client)
    with raises(DeployError, code="outdated_job"):
        approve(client, job)


@pytest.mark.slow
def test_standing_policy_does_not_approve_a_changed_teacher_after_a_restart(client):
    set_policy(client, "approval.automatic = true\n")
    job = submit(client.parents[1], "algorithm.name='one-shot'")
    assert receive_job(client, job.to_bytes())
    approved = (client / "model.joblib").read_bytes()
    save_teacher(client, is_swapped=True)
    assert not receive_job(client, job.to_bytes())
    (client / "model.joblib").write_bytes(approved)
    assert is_approved(client / "state", job.id)


@pytest.mark.slow
def test_answers_of_a_file_that_is_swapped_just_for_loading_are_not_kept(client, monkeypatch):
    model = save_teacher(client)
    approve(client, job := submit(client.parents[1]))
    ask(client, job.runs[0], "train")
    file = client / "model.joblib"
    approved = file.read_bytes()
    file.touch()  # so that it is loaded again

    def load_swapped(_):
        swapped = save_teacher(client, is_swapped=True)
        file.write_bytes(approved)
        return swapped

    with monkeypatch.context() as patch:
        patch.setattr(frozen, "load_estimator", load_swapped)
        assert_refused(predict(client, job), DeployError, code="teacher_changed")
    assert_answers_as(model, client, job)


def test_directory_changes_if_its_files_swap_their_names(tmp_path):
    for name in "ab":
        (tmp_path / name).write_text(name)
    files = TeacherFiles.of([tmp_path])
    assert not files.have_changed()
    for name, text in ("ab", "ba"):
        (tmp_path / name).write_text(text)
    assert files.have_changed()


def test_worker_forgets_a_function_whose_source_was_rewritten(tmp_path, monkeypatch):
    workers = []

    def fork(*_):
        workers.append(process := Mock(pid=os.getpid()))
        return process, Mock()

    monkeypatch.setattr("fedkd.app.deploy.worker._fork", fork)
    (source := tmp_path / "teacher.py").write_text("")
    TeacherFiles.of([source]).write(tmp_path / "job")
    write_agreement(tmp_path, None, ["job/0"])
    worker = Worker(tmp_path)
    counts = []
    for time in (1, None, 2):
        if time:
            os.utime(source, (time, time))
        worker.handle(Mock(), 1, {"run-folder": "runs/job/0"})
        counts.append(len(workers))
    assert counts == [1, 1, 2]
