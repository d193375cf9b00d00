"""Under DP, the server's labeled data are one more site, which changes nothing for the clients."""

from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd._utils.files import read_arrays
from fedkd.algorithms.votes import VOTES, _Voters
from fedkd.app.report.leakage import describe_caveats
from fedkd.app.run.task_type import make_plan
from fedkd.errors import DataError
from fedkd.federation.server_view import Member, Part, Total
from fedkd.results.seed_result import read_result
from fedkd.students.server_site import LocalServerSite
from fedkd.votes.screening import RecordLimits, Screen
from tests.app.deploy.jobs import run_job, submit
from tests.app.deploy.reviews import deploy_reviews, reviews, write_csv
from tests.app.prepare.scenarios import hospitals, shops
from tests.end_to_end.small import PowerCutError, run, same_result
from tests.errors import raises
from tests.federation.step_requests import request_stage
from tests.patients import patients

DP = {"privacy.epsilon": 8, "algorithm.rounds": 2, "run.baselines": False, "student.epochs": 2}
PUBLIC = {"data.transfer.from": "train", "data.transfer.max_samples": 60}
SECURE = {"privacy.secure_aggregation": True}


def summed(votes, server_votes):
    """Sum the votes of clients with 10 samples each, and of a server with 5."""
    parts = [Part((name,), {VOTES: np.array([value])}, 3.0) for name, value in votes.items()]
    site = SimpleNamespace(num_samples=5, sum=lambda *_: {VOTES: np.array([server_votes])})
    federation = SimpleNamespace(
        clients=list(votes),
        sum=lambda *_: Total(tuple(votes), parts, stddev=3 * len(votes) ** 0.5),
        members=dict.fromkeys(votes, Member(10)),
        students=SimpleNamespace(server_site=site),
        report=lambda _: None,
    )
    return _Voters(federation, 1, True).sum(VOTES, 1, Screen(), RecordLimits(1, np.zeros(1)))[1]


@pytest.mark.parametrize("own", [0.5, 90.0])
def test_server_votes_are_outside_the_bound_and_the_noise(own):
    total = summed({"a": 4.0, "b": 6.0, "c": 90.0}, own)
    assert total.arrays[VOTES] == pytest.approx(4 + 6 + own)
    assert (total.stddev, total.num_samples) == (pytest.approx(3 * 2**0.5), 25)


@pytest.mark.parametrize("votes", [{}, {"a": 90.0}])
def test_server_does_not_rescue_a_round_without_valid_replies(votes):
    assert summed(votes, 1.0) is None


def table(root, *, has_server=True, **changes):
    root.mkdir(exist_ok=True)
    rows = patients(340)
    rows[300:].to_csv(root / "own.csv", index=False)
    server = {"server.source": str(root / "own.csv")} if has_server else {}
    return hospitals(root, rows[:300], **DP | {"teacher.epochs": None} | server | changes)


@pytest.mark.slow
@pytest.mark.parametrize("changes", [pytest.param({}, marks=pytest.mark.soak), SECURE])
def test_clients_have_the_same_noise_and_costs_as_without_server_data(tmp_path, changes):
    folders = [run(table(tmp_path / str(has), has_server=has, **changes)) for has in (False, True)]
    keys = ("client", "kind", "event", "parameters", "epsilon_spent")
    costs = [[[e[key] for key in keys] for e in f.records("ledger") if e["event"]] for f in folders]
    assert len(costs[0]) == 3 * 3
    assert costs[0] == costs[1]
    without, with_server = (read_arrays(f.statistic("table_statistics")) for f in folders)
    for key in ("_census", "_stddev", "_clients", "_num_samples"):
        np.testing.assert_equal(without[key], with_server[key])
    for folder, has_server in zip(folders, (False, True), strict=True):
        codes = [getattr(text, "code", "") for text in describe_caveats([read_result(folder)])]
        assert ("unprotected_server_data" in codes) == has_server


@pytest.mark.slow
@pytest.mark.parametrize("mechanism", ["gaussian", "dp-sgd", "pate"])
def test_check_says_that_epsilon_does_not_cover_the_server(tmp_path, mechanism):
    changes = {"privacy.mechanism.name": mechanism, "algorithm.rounds": None}
    plan = make_plan(table(tmp_path, **changes))
    assert "unprotected_server_data" in [getattr(text, "code", "") for _, text in plan.releases]


@pytest.mark.soak
def test_resuming_gives_the_same_student(tmp_path):
    def crash(direction, message, _):
        if direction == "down" and request_stage(message) == (VOTES, 2):
            raise PowerCutError

    whole = run(table(tmp_path / "whole"))
    with pytest.raises(PowerCutError):
        run(table(tmp_path / "cut"), tap=crash)
    assert same_result(whole, run(table(tmp_path / "cut")))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "changes"),
    [
        ("encoder", {}),
        pytest.param("encoder", PUBLIC | SECURE, marks=pytest.mark.soak),
        pytest.param("bow", {}, marks=pytest.mark.soak),
    ],
)
def test_class_that_only_the_server_has_is_learned(tmp_path, monkeypatch, model, changes):
    from tests.tiny_bert import write_tiny_bert

    rng = np.random.default_rng(0)
    words = ["win", "cash", "prize", "click", "now"]
    spam = list(dict.fromkeys(" ".join(rng.choice(words, 8)) for _ in range(110)))
    pd.DataFrame({"text": spam[:80], "label": "spam"}).to_csv(tmp_path / "own.csv", index=False)
    student = {"model": model}
    if model == "encoder":
        texts = [text for text, _ in reviews(300, 0)]
        (tmp_path / "bert").mkdir()
        student["name"] = write_tiny_bert(tmp_path / "bert", [*texts, *spam])
    sums = {}
    take = LocalServerSite.sum
    monkeypatch.setattr(
        LocalServerSite, "sum", lambda site, *step: sums.setdefault(step, take(site, *step))
    )
    server = {"server.source": str(tmp_path / "own.csv"), "student.epochs": None}
    folder = run(shops(tmp_path, student=student, **DP | server | changes))
    predicted = fedkd.load_student(folder.root / "student").predict(spam[80:])
    assert np.mean(predicted == "spam") > 0.9
    assert 0 < np.linalg.norm(sums[VOTES, 1][VOTES]) <= 80
    if model == "encoder":  # Each row counts once, without noise.
        assert sorted(sums["mean_embedding", 1]["classes"]) == pytest.approx([0, 0, 80], abs=0.1)


@pytest.mark.soak
def test_deployed_job_checks_the_labels_and_votes(tmp_path):
    deploy_reviews(root := tmp_path / "d", "epsilon = 9\nallow = ['defaults', 'votes']\n")
    settings = (
        "data={transfer={from='synthetic', max_samples=60}}",
        f"server.source='{tmp_path / 'own.csv'}'",
        *("privacy.epsilon=8", "algorithm.rounds=2", "run.backend='remote'"),
    )
    own = reviews(30, "server")
    write_csv(tmp_path / "own.csv", [(text, label.replace("g", "G")) for text, label in own])
    with raises(DataError, code="different_coding"):
        submit(root, *settings)
    write_csv(tmp_path / "own.csv", own)
    job = submit(root, *settings)
    assert read_result(run_job(root, job)).algorithm == "votes"
