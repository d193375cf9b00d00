"""Saving the student of a run in another directory."""

import shutil
from dataclasses import replace

import numpy as np
import pytest

import fedkd
from fedkd._utils.files import read_json, write_json, write_text
from fedkd.data.bins import Bins
from fedkd.errors import ModelError
from fedkd.models.model_directory import MANIFEST_FILE
from fedkd.models.personalization.classifier import PersonalizedClassifier
from tests.errors import raises

TEXTS = ["The soup was burnt and everyone was furious.", "What a lovely day."]


@pytest.fixture
def student(brief_run):
    return fedkd.load_student(brief_run.root)


def test_copy_keeps_predictions_and_records_but_no_test_predictions(brief_run, tmp_path):
    source = shutil.copytree(brief_run.root / "student", tmp_path / "source")
    card = (source / "README.md").read_text()
    (source / "README.md").write_text(card.replace("\n## ", "\nTrained without DP.\n\n## ", 1))
    assert (source / "predictions.npz").exists()
    student = fedkd.load_student(source)
    source = source.rename(tmp_path / "gone")
    copy = tmp_path / "copy"
    student.save(str(copy))
    actual = fedkd.load_student(copy).predict_proba(TEXTS)
    np.testing.assert_array_equal(actual, student.predict_proba(TEXTS))
    for name in ("README.md", "calibration.json"):
        assert (copy / name).read_bytes() == (source / name).read_bytes()
    assert not (copy / "predictions.npz").exists()


def test_copy_keeps_a_changed_decision_rule(student, tmp_path):
    student.with_rule("balanced").save(tmp_path)
    assert fedkd.load_student(tmp_path).rule.name == "balanced" != student.rule.name


def test_saving_replaces_an_earlier_student_and_keeps_other_files(student, tmp_path):
    replace(student, bins=Bins((0.0, 1.0, 2.0), (0.5, 1.5))).save(tmp_path)
    (tmp_path / "notes.txt").touch()
    student.save(tmp_path)
    assert fedkd.load_student(tmp_path).bins is None
    assert (tmp_path / "notes.txt").exists()


@pytest.fixture
def models(student):
    labels = list(student.classes_[:2]) * 15
    client = fedkd.personalize(student, TEXTS * 15, labels, teacher=None)
    blend = replace(client.blend, weight=0.5)
    return {
        "run": student,
        "distill": fedkd.distill([np.tile(np.eye(2), (20, 1))], TEXTS * 20),
        "client": replace(
            client, model=PersonalizedClassifier(student.model, student.model, blend)
        ),
    }


@pytest.mark.slow
@pytest.mark.parametrize("has_manifest", [True, False])
def test_every_kind_of_model_leaves_nothing_of_the_client_model_that_it_replaces(
    models, tmp_path, has_manifest
):
    def files(folder):
        return {file.relative_to(folder) for file in folder.rglob("*")}

    earlier = replace(models["client"], bins=Bins((0.0, 1.0, 2.0), (0.5, 1.5)))
    for name, model in models.items():
        model.save(tmp_path / name / "fresh")
        earlier.save(tmp_path / name / "used")
        if not has_manifest:  # as in 0.7.0
            (tmp_path / name / "used" / MANIFEST_FILE).unlink()
        model.save(tmp_path / name / "used")
        assert files(tmp_path / name / "used") == files(tmp_path / name / "fresh")


def test_saving_keeps_the_users_directory_with_the_name_of_a_client_models_part(student, tmp_path):
    student.save(tmp_path)
    (tmp_path / "own").mkdir()
    (tmp_path / MANIFEST_FILE).unlink()
    student.save(tmp_path)
    assert (tmp_path / "own").exists()


@pytest.mark.parametrize("name", ["README.md", "bins.json", "own/notes.txt"])
def test_file_that_the_new_model_would_replace_or_read_is_refused(models, tmp_path, name):
    models["run"].save(tmp_path)
    write_text(tmp_path / name, "mine")
    with raises(ModelError, code="foreign_files"):
        models["client"].save(tmp_path)
    assert (tmp_path / name).read_text() == "mine"
    models["client"].save(tmp_path / "new")


def test_crafted_manifest_deletes_nothing_outside_the_directory(student, tmp_path):
    student.save(folder := tmp_path / "student")
    write_text(tmp_path / "notes", "mine")
    (folder / "link").symlink_to(tmp_path)
    outside = ["../notes", "link/notes", str(tmp_path / "notes")]
    write_json(folder / MANIFEST_FILE, read_json(folder / MANIFEST_FILE) + outside)
    student.save(folder)
    assert (tmp_path / "notes").exists()
