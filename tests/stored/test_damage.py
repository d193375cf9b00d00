"""A saved model loads whole or not at all, whichever of its files is lost or cut off."""

import json
import shutil

import pytest

import fedkd
from fedkd.errors import ModelError
from fedkd.models.model_directory import HASHES_FILE, MANIFEST_FILE
from tests.errors import raises, run_cli
from tests.stored import archives
from tests.stored.archives import RELEASES, cases, expected

pytestmark = pytest.mark.filterwarnings("ignore:.*of texts truncated")
DAMAGE = {
    "deleted": lambda file: file.unlink(),
    "empty": lambda file: file.write_bytes(b""),
    "halved": lambda file: file.write_bytes(file.read_bytes()[: file.stat().st_size // 2]),
    "cut off": lambda file: file.write_bytes(file.read_bytes()[:-2]),
}
FAST = ("students/threshold", "students/lelp", "students/topics")
STUDENTS = [
    pytest.param(release, name, marks=() if name in FAST else pytest.mark.slow)
    for release, name in cases("students", "models")
]


def unnoticed_damage(folder, inputs):
    """Return each damage to one file that changes the outputs, or whose error does not name it."""
    before = archives.outputs(fedkd.load_student(folder), inputs)
    unnoticed = []
    for file in sorted(path for path in folder.rglob("*") if path.is_file()):
        content = file.read_bytes()
        for name, damage in DAMAGE.items():
            damage(file)
            try:
                after = archives.outputs(fedkd.load_student(folder), inputs)
                # Without a list of its files, a binned student has classes like any other.
                is_harmless = all(after[key] == before[key] for key in after)
            except ModelError as error:
                is_harmless = file.name in str(error)
            if not is_harmless:
                unnoticed.append(f"{file.relative_to(folder)} {name}")
            file.write_bytes(content)
    return unnoticed


@pytest.mark.parametrize("state", ["as stored", "without a list", "saved again"])
@pytest.mark.parametrize(("release", "name"), STUDENTS)
def test_damage_to_any_file_is_named_or_changes_nothing(release, name, state, stored, copied):
    folder = copied("students", name)
    if state == "saved again":
        fedkd.load_student(folder).save(folder)
    if state != "as stored":
        (folder / MANIFEST_FILE).write_text("[")
    kind = expected(release, "students")["models"][name]["inputs"]
    if state == "without a list" and name.startswith("students/topic"):
        kind = "texts"  # Nothing else in a topic model of 0.12.0 shows that it named its column.
    assert unnoticed_damage(folder, archives.read_inputs(stored("students"), kind)) == []


@pytest.mark.parametrize("release", RELEASES)
class TestWithEachRelease:
    def test_student_of_a_run_needs_its_decision_rule(self, copied):
        run = copied("runs", "runs/wards")
        (rule,) = run.glob("*/0/student/decision_rule.json")
        rule.unlink()
        with raises(ModelError, key="decision_rule.json", code="missing_file"):
            fedkd.load_student(run)

    @pytest.mark.parametrize(
        "command", ["predict {} a.csv", "calibrate {} a.csv", "export {} --onnx"]
    )
    def test_commands_name_the_missing_file(self, command, copied):
        folder = copied("students", "students/binned")
        (folder / "bins.json").unlink()
        with raises(ModelError, key="bins.json", code="missing_file"):
            run_cli(*command.format(folder).split())

    @pytest.mark.parametrize("content", ["{}", "[]", "null", '{"edges": 1, "type": "x"}'])
    @pytest.mark.parametrize("name", ["bins", "decision_rule", "inputs", "label_spec", "fedkd"])
    def test_json_of_another_form_is_refused(self, name, content, copied):
        folder = copied("students", "students/binned")
        (folder / f"{name}.json").write_text(content)
        with raises(ModelError, mentions=str(folder)):
            fedkd.load_student(folder)

    def test_rule_of_another_student_is_refused(self, stored, copied):
        folder = copied("students", "students/binned")
        shutil.copy(stored("students") / "students/mlp/decision_rule.json", folder)
        with raises(ModelError, key="class_weights"):
            fedkd.load_student(folder)

    @pytest.mark.parametrize("name", ["mlp", "topics", "personalized-intercept"])
    def test_changed_weight_is_noticed_after_saving(self, name, stored, tmp_path):
        fedkd.load_student(stored("students") / "students" / name).save(tmp_path / "saved")
        (file,) = (tmp_path / "saved").rglob("model.safetensors")
        content = bytearray(file.read_bytes())
        content[-4] ^= 1
        file.write_bytes(content)
        with raises(ModelError, code="weights_changed", mentions="model.safetensors"):
            fedkd.load_student(tmp_path / "saved")
        (tmp_path / "saved" / HASHES_FILE).write_text("{")
        with raises(ModelError, mentions=HASHES_FILE):
            fedkd.load_student(tmp_path / "saved")
        (tmp_path / "saved" / HASHES_FILE).unlink()
        assert fedkd.load_student(tmp_path / "saved").classes_.size

    def test_documented_edits_keep_working(self, stored, tmp_path):
        student = fedkd.load_student(stored("students") / "students/mlp")
        student.save(folder := tmp_path / "saved")
        student.with_rule(threshold=0.3).rule.save(folder)
        for name in ("README.md", "calibration.json", "coverage.json"):
            (folder / name).unlink()
        (folder / "notes.json").write_text("not JSON")
        assert fedkd.load_student(folder).rule.threshold == 0.3

    def test_transformer_can_be_trained_further_in_place(self, stored, tmp_path):
        from transformers import AutoModelForSequenceClassification

        root = stored("students")
        fedkd.load_student(root / "students/transformer").save(folder := tmp_path / "saved")
        model = AutoModelForSequenceClassification.from_pretrained(folder)
        model.classifier.bias.data[0] += 50
        model.save_pretrained(folder)
        first = json.loads((folder / "fedkd.json").read_text())["labels"][0]
        assert set(fedkd.load_student(folder).predict(archives.read_inputs(root, "texts"))) == {
            first
        }
