"""A job waits for the only teacher of a class, or says that its student lacks the class."""

import shutil
from types import SimpleNamespace

import joblib
import numpy as np
import pytest
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.naive_bayes import MultinomialNB
from sklearn.pipeline import make_pipeline

import fedkd
from clients.teachers.classifier_client import ClassifierClient
from fedkd.app.deploy.status import read_status
from fedkd.app.deploy.students import fetch
from fedkd.models.serialization import read_card, read_lost_classes, update_readme
from fedkd.pipeline.lost_classes import find_declared
from tests.app.deploy.fetching import serve
from tests.app.deploy.outages import JOBS, Federation, deploy_hospitals
from tests.app.deploy.reviews import THINGS, WORDS, configure, deploy_reviews, write_csv
from tests.patients import patients

CLASSES = WORDS | {"odd": "weird strange curious rum"}


def deploy_teachers(folder, policy):
    """Deploy three sites with their own models, of which only the last has the class "odd"."""
    root = deploy_reviews(folder / "d", policy, "abc").parents[1]
    scenario = root / "server/scenario.toml"
    text = scenario.read_text().replace('"good"]', '"good", "odd"]')
    scenario.write_text(text.replace("student.epochs = 2", "student.epochs = 20"))
    words = " ".join(CLASSES.values()).split()
    write_csv(root / "server/public.csv", [(f"{w} {t}", "") for w in words for t in THINGS])
    for name in "abc":
        client = root / "clients" / name
        own = CLASSES if name == "c" else WORDS
        model = make_pipeline(CountVectorizer(), MultinomialNB(alpha=0.1))
        joblib.dump(model.fit([*own.values()], [*own]), client / "model.joblib")
        data = {"path": "private.csv", "num_samples": 50, "class_names": [*CLASSES]}
        configure(client, data=data, teacher={"model": "frozen", "name": "model.joblib"})
    return root


@pytest.fixture
def federation(tmp_path, monkeypatch):
    monkeypatch.setitem(JOBS, "teachers", ("",))
    return Federation(tmp_path, monkeypatch, "teachers", deploy=deploy_teachers)


def lose_client(federation, name, stage):
    federation.at_stage(stage, lambda: federation.offline.add(name))
    assert federation.work(3) == "waiting"


@pytest.mark.slow
def test_job_waits_for_the_only_teacher_of_a_class(federation, monkeypatch):
    predict = ClassifierClient.predict

    def fail_at_c(self, *arguments, **options):
        assert self.client.config.name != "c", "The model is down."
        return predict(self, *arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(ClassifierClient, "predict", fail_at_c)
        patch.setattr("clients.refusals.MAX_STEP_FAILURES", 1)  # It also waits for a paused client.
        assert federation.work(6) == "waiting" and "odd" in federation.job.error
    assert "errors.log" in "".join(read_status(federation.state("c").parent).notes)
    assert (federation.work(), federation.job.shortfall) == ("completed", [])
    student = fedkd.load_student(federation.run.main_student)
    assert list(student.predict([CLASSES["odd"]])) == ["odd"]


@pytest.mark.slow
def test_student_without_a_class_says_so_and_replaces_none_that_has_it(federation):
    lose_client(federation, "c", "predict")
    federation.queue.resume(federation.job, federation.names, finish=True)
    assert federation.work() == "completed"
    shortfall = federation.job.shortfall[0]
    assert shortfall.code == "lost_classes" and "odd" in shortfall
    student = federation.run.main_student
    assert read_lost_classes(student) == ["odd"]
    assert "odd" not in read_card(student)[1].partition("\n## ")[0]

    client = federation.state("a").parent
    earlier = shutil.copytree(student, client / "students/earlier-0")
    update_readme(earlier, {}, {"lost_classes": None})
    fetch.relink(client / "student", earlier)
    with serve(federation.run, edit=lambda listing: listing.update(warnings=["\x1b[2Jsilent"])):
        (new,) = fetch.receive_students(client, federation.id)
        assert (client / "student").resolve() == earlier
        notes = "".join(read_status(client).notes)
        assert "odd" in notes and "silent" in notes and "\x1b" not in notes
        fetch.fetch_students(client, federation.id)
    assert (client / "student").resolve() == new


@pytest.mark.slow
def test_job_waits_for_the_only_statistics_of_a_class(tmp_path, monkeypatch):
    def deploy(folder, policy):
        root = deploy_hospitals(folder, policy)
        for seed, name in enumerate("abc"):
            rows = patients(200, seed).assign(outcome="well")
            rows.to_csv(root / "clients" / name / "train.csv", index=False)
        return root

    federation = Federation(tmp_path, monkeypatch, "plain", deploy=deploy)
    lose_client(federation, "d", "table_statistics")
    assert "ill" in federation.job.error and not federation.run.warnings()


def test_only_a_teacher_that_has_answered_declares_classes():
    teachers = SimpleNamespace(num_teachers=2, num_classes=3, class_counts=None, mask=None)
    teachers.coverage = teachers.nesting = None
    assert find_declared(teachers) is None
    teachers.coverage = np.array([[1, 0.2, 0], [0, 1, 1]])  # A secure sum has fractions.
    assert find_declared(teachers).all()
    teachers.mask = np.array([[True, False], [False, False]])
    assert find_declared(teachers).tolist() == [True, True, False]
    assert not find_declared(teachers, abstentions=0.5).any()
