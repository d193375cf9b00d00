"""What a plugin changes either takes effect, or fails at once."""

import threading
from functools import cached_property
from typing import Literal

import numpy as np
import pytest
from pydantic import PrivateAttr

import fedkd
from fedkd.algorithms import Algorithm, ClippedSums, Predictions, Step, Sums, teacher_steps
from fedkd.errors import QuorumError, ReleaseError
from fedkd.methods.spec import plain_average
from tests.errors import raises
from tests.federation.toy import ONE, toy, with_student

pytestmark = pytest.mark.usefixtures("small_clusters")


def run_with_student(tmp_path, algorithm):
    scenario = with_student(tmp_path) | {"algorithm": algorithm}
    if algorithm.fixed_method:
        del scenario["method"]
        # On synthetic queries, calibration would restore the clients' class frequencies.
        scenario |= {"data.transfer.from": "train", "data.max_samples": 400}
    return fedkd.run(scenario)


def assert_read_only(replies):
    for reply in replies.values():
        with pytest.raises(ValueError, match="read-only"):
            reply["probs"] **= 2
        with pytest.raises(TypeError):
            reply["probs"] = reply["probs"] ** 2


def first_class(num_queries, num_classes):
    return np.eye(num_classes)[np.zeros(num_queries, int)]


class EditTeachers(Algorithm):
    """Swaps the two classes, at the place that ``where`` names."""

    student_source = "teachers"
    name: Literal["edit-teachers"] = "edit-teachers"
    where: str = "copy"
    _calls: list = PrivateAttr(default_factory=list)

    def schedule(self, facts):
        on_client = self.where in ("client", "instance")
        yield from teacher_steps(facts, predict=self.predict if on_client else None)

    def predict(self, teacher):
        if self.where == "instance":
            self._calls.append(teacher.name)
        return {"probs": teacher.probabilities()[:, ::-1]}

    def run(self, federation):
        replies = federation.teachers.predict()
        assert_read_only(replies)
        if self.where == "copy":
            replies = {client: {"probs": own["probs"][:, ::-1]} for client, own in replies.items()}
        teachers = federation.students.aggregate(replies)
        edited = teachers.soft_labels()[:, ::-1]
        federation.students.distill(edited if self.where == "targets" else teachers)


class EditOwnReplies(Algorithm):
    """Prescribes its loss, and replaces the replies to its own step by the first class."""

    student_source = "predictions"
    name: Literal["edit-own-replies"] = "edit-own-replies"

    @property
    def fixed_method(self):
        return plain_average("cross-entropy")

    def schedule(self, facts):
        release = Predictions(range(facts.num_queries))
        yield Step("label", 1, self.label, release, reveals="nothing", individual=True)

    def label(self, site):
        return {"probs": first_class(site.facts.num_queries, site.facts.num_classes)[:, ::-1]}

    def run(self, federation):
        replies = federation.gather("label", 1)
        assert_read_only(replies)
        edited = {client: {"probs": own["probs"][:, ::-1]} for client, own in replies.items()}
        self.teach(federation.students, edited)

    def teach(self, students, replies):
        students.distill(students.aggregate(replies))


class EditOwnLabels(EditOwnReplies):
    """The same with its own soft labels, so that no method weights any teacher."""

    student_source = "soft_labels"
    name: Literal["edit-own-labels"] = "edit-own-labels"

    def teach(self, students, replies):
        students.distill(sum(own["probs"] for own in replies.values()))


def assert_learned_first_class(result):
    probs = result.student.predict_proba(result.seeds[0].public_inputs("test"))
    assert not probs.argmax(axis=1).any()


@pytest.mark.slow
def test_edited_teachers_are_refused_and_both_remedies_take_effect(tmp_path):
    with raises(ReleaseError, key="predictions", mentions=["teacher_steps", "students.distill"]):
        run_with_student(tmp_path, EditTeachers())
    accuracy = {
        where: run_with_student(tmp_path, EditTeachers(where=where)).table.student_accuracy.iloc[0]
        for where in ("nowhere", "client", "targets")
    }
    assert max(accuracy["client"], accuracy["targets"]) < 0.5 < accuracy["nowhere"]


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [EditOwnReplies(), EditOwnLabels()])
@pytest.mark.whole_run
def test_lone_plugin_with_a_fixed_method_learns_from_its_edited_replies(tmp_path, algorithm):
    result = run_with_student(tmp_path, algorithm)
    assert result.table.index[0] == algorithm.name
    assert_learned_first_class(result)


class Counter(Algorithm):
    """Each client counts its steps, in the place that ``where`` names."""

    name: Literal["counter"] = "counter"
    where: str
    clipped: bool = False
    field: list[int] = []  # noqa: RUF012  # pydantic copies it
    _private: list = PrivateAttr(default_factory=list)
    _array: np.ndarray = PrivateAttr(default_factory=lambda: np.zeros(1))
    _lock: object = PrivateAttr(default_factory=threading.Lock)  # It has no stable hash.

    @cached_property
    def cached(self):
        return []

    def schedule(self, facts):
        release = (ClippedSums if self.clipped else Sums)(ONE, max_norm=1)
        for index in (1, 2):
            yield Step(
                "count", index, self.count, release, reveals="-", keeps_state=not self.clipped
            )

    def count(self, site):
        if self.where == "state_dir":
            (site.state_dir / str(len(list(site.state_dir.iterdir())))).touch()
            return {"x": [len(list(site.state_dir.iterdir()))]}
        if self.where == "_array":
            self._array[0] = 1  # Only the first client changes it.
        else:
            getattr(self, self.where).append(1)
        return {"x": [1]}

    def run(self, federation):
        return {"x": [federation.sum("count", index)["x"][0] for index in (1, 2)]}


def count(tmp_path, **settings):
    changes = {"plugins": [__file__], "clients.quorum": 1}
    return fedkd.run(toy(tmp_path, "counter", **settings) | changes).arrays["x"].tolist()


@pytest.mark.parametrize(
    ("where", "clipped"),
    [("field", False), ("_private", False), ("_array", False), ("cached", False), ("field", True)],
)
@pytest.mark.whole_run
def test_step_that_changes_its_algorithm_is_refused(tmp_path, where, clipped):
    with raises(QuorumError, mentions=f"self.{where}"):
        count(tmp_path, where=where, clipped=clipped)


@pytest.mark.slow
def test_step_on_the_teacher_that_changes_its_algorithm_is_refused(tmp_path):
    with raises(QuorumError, mentions="self._calls"):
        run_with_student(tmp_path, EditTeachers(where="instance"))


@pytest.mark.slow
def test_each_client_counts_its_own_steps_in_its_state_directory(tmp_path):
    assert count(tmp_path, where="state_dir") == [4 * 1, 4 * 2]
