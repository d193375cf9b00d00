"""A new class is a change in the job. A client's data, labels and budget stay what they were."""

import pytest

from fedkd._utils.files import read_json, write_json
from fedkd.app.deploy.approval.data_version import has_changed, refresh_data
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.deploy.approval.new_budget import start_new_budget
from fedkd.errors import DataError
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.splits import Splits
from tests.app.deploy.coordinator import ask
from tests.app.deploy.jobs import approve, details, review, submit
from tests.app.deploy.reviews import DP_SGD, configure, deploy_reviews, reviews, write_csv
from tests.errors import codes, raises, run_cli

OLD = ["bad", "good"]
NEW = ["bad", "fair", "good"]
INSERTED = f"labels.keep={NEW}"
DATA = {"path": "private.csv", "num_samples": 40}


def veteran(root, policy="", *, declared=OLD, has_positions=False, rows=()):
    """Return a client that has answered a job with the old classes, and that job."""
    client = deploy_reviews(root / "d", policy)
    labels = {name: str(index) if has_positions else name for index, name in enumerate(OLD)}
    own = [(text, labels[label]) for text, label in reviews(40, "a")]
    write_csv(client / "private.csv", [*own, *rows])
    declare(client, declared)
    approve(client, job := submit(client.parents[1]))
    ask(client, job.runs[0], "train")
    return client, job


def declare(client, names):
    configure(client, data=DATA | ({"class_names": names} if names else {}))


def plan(client, *overrides):
    return JobPlan(client, submit(client.parents[1], *overrides))


def classes_of_rows(plan):
    return [plan.seeds[0].config.class_names[index] for index in plan.private.label]


def store_as_0_12(client):
    file = client / "state/data-version.json"
    write_json(file, read_json(file)[:2])
    for file in client.glob("state/splits/*.classes.json"):
        file.unlink()


@pytest.mark.slow
@pytest.mark.parametrize("has_positions", [False, True])
def test_one_review_accepts_a_class_under_the_same_data_version_and_budget(tmp_path, has_positions):
    client, _ = veteran(tmp_path, DP_SGD, has_positions=has_positions)
    lines = review(client, INSERTED)
    assert "refused" not in codes(lines) and details(lines, "new_classes", "count") == {1}
    (total,) = details(lines, "forecast", "epsilon")
    assert total > 0.7  # Each of the two jobs spends 0.5.
    approve(client, submit(client.parents[1], INSERTED))
    later = plan(client, INSERTED)
    assert (later.version.number, later.unknown_classes) == (1, [])
    assert classes_of_rows(later) == OLD * 20
    assert start_new_budget(client, "", print).code == "budget_carried_over"
    assert open_budget(client / "state", "").ledger.events


@pytest.mark.slow
@pytest.mark.parametrize("is_stored_by_0_12", [False, True])
@pytest.mark.parametrize(("names", "has_positions"), [([*OLD, "fair"], True), (NEW, False)])
def test_declaring_the_class_is_no_change_of_data(
    tmp_path, names, has_positions, is_stored_by_0_12
):
    client, first = veteran(tmp_path, has_positions=has_positions)
    if is_stored_by_0_12:
        store_as_0_12(client)
    declare(client, names)
    assert not has_changed(client)
    approve(client, job := submit(client.parents[1], INSERTED))
    assert classes_of_rows(plan(client, INSERTED)) == OLD * 20
    seen = Splits(client / "state").look_up(
        [first.id], client / "state" / job.id / "0/private.jsonl"
    )
    assert seen["used"].all()
    write_csv(client / "private.csv", reviews(41, "a"))
    with raises(DataError, code="inputs_changed"):
        plan(client, INSERTED)


@pytest.mark.slow
@pytest.mark.parametrize("is_stored_by_0_12", [False, True])
@pytest.mark.parametrize("declared", [OLD, None])
def test_labels_that_are_positions_never_move_to_another_class(
    tmp_path, declared, is_stored_by_0_12
):
    client, _ = veteran(tmp_path, declared=declared, has_positions=True)
    if is_stored_by_0_12:
        store_as_0_12(client)
    declare(client, declared and NEW)
    with raises(DataError, code="moved_classes", value=20):
        plan(client, INSERTED)
    declare(client, OLD)  # as the hint says
    assert classes_of_rows(plan(client, INSERTED)) == OLD * 20


@pytest.mark.slow
def test_refresh_moves_rows_to_another_class_only_if_confirmed(tmp_path):
    client, _ = veteran(tmp_path, has_positions=True)
    declare(client, NEW)
    with raises(DataError, code="moved_classes", value=20):
        run_cli("deploy", "refresh", client)
    run_cli("deploy", "refresh", client, "--yes")
    assert classes_of_rows(plan(client, INSERTED)) == ["bad", "fair"] * 20


@pytest.mark.slow
def test_rows_of_an_accepted_class_need_its_declaration_and_another_teacher(tmp_path):
    client, _ = veteran(tmp_path, DP_SGD, rows=[("so so", "fair")])
    approve(client, submit(client.parents[1], INSERTED))
    before = plan(client, INSERTED)
    declare(client, NEW)
    after = plan(client, INSERTED)
    assert (len(before.private), len(after.private)) == (40, 41)
    assert before.seeds[0].teacher_dir != after.seeds[0].teacher_dir


@pytest.mark.slow
def test_class_that_was_accepted_before_the_client_declared_its_own_is_new_again(tmp_path):
    client, _ = veteran(tmp_path, declared=None)
    approve(client, submit(client.parents[1], INSERTED))
    declare(client, OLD)
    refresh_data(client)
    assert plan(client, INSERTED).unknown_classes == ["fair"]
