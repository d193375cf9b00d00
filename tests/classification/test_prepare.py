"""What no client could do is refused before any work."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from fedkd.errors import FedkdError
from fedkd.models.bow.config import BagOfWords
from fedkd.report.terminal.plan import Plan
from fedkd.scenario.load import parse_scenario
from fedkd.task import make_plan
from fedkd.training import trainer

OWN = {"model": "callable", "function": "tests.custom_teacher:guess_moods"}


def plan(**tables: Any) -> Plan:
    data = {"source": "generated:moods", "transfer": {"max_samples": 9}, "max_samples": 99}
    common = {"name": "a", "data": data, "clients": {"count": 2}, "method": [{"name": "knot"}]}
    return make_plan(parse_scenario(common | tables))


@pytest.mark.parametrize("table", ["teacher", "student"])
def test_models_that_cannot_read_the_texts_are_refused(table: str) -> None:
    with pytest.raises(FedkdError, match="finite numbers"):
        plan(**{table: {"model": "mlp"}})


def test_models_that_fail_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise IndexError("more tokens than rows")

    monkeypatch.setattr(BagOfWords, "needs_smoke_test", True)
    monkeypatch.setattr(trainer, "predict_proba", fail)
    with pytest.raises(FedkdError, match=r"model='bow' to answer .*more tokens than rows"):
        plan(student={"epochs": 77})


def test_texts_without_blanks_are_warned_about(tmp_path: Path) -> None:
    rows = [f"{'好坏'[n % 2]}{chr(0x4E00 + n)}东西,{n % 2}\n" for n in range(60)]
    (tmp_path / "a.csv").write_text(f"text,label\n{''.join(rows)}", encoding="utf-8")
    data = {"source": str(tmp_path / "a.csv"), "transfer": {"max_samples": 9}}
    assert any("share no word" in warning for warning in plan(data=data).warnings)
    assert not any("share no word" in warning for warning in plan().warnings)


def test_equal_mistakes_are_told_only_where_a_method_reads_what_they_cost() -> None:
    labels, plain = {"geometry": "onehot"}, [{"name": "cross-entropy"}]
    told = "every mistake costs the same"
    assert told in "".join(plan(labels=labels).warnings)
    assert told not in "".join(plan(labels=labels, method=plain).warnings)


def test_vectors_are_not_advised_to_compare_words() -> None:
    shards = {"count": 4, "partition": {"by": "shards", "shards_per_client": 1}}
    vectors = {"source": "generated:clusters", "transfer": {"max_samples": 9}}
    mlp = {"model": "mlp"}
    assert "density-ratio" in "".join(plan(clients=shards).warnings)
    told = plan(clients=shards, data=vectors, teacher=mlp, student=mlp).warnings
    assert "density-ratio" not in "".join(told)


def test_every_seed_must_leave_a_small_client_enough_rows(tmp_path: Path) -> None:
    rows = [f"text {n} of {n % 7},{n % 2},{'B' if n % 15 == 14 else 'A'}\n" for n in range(60)]
    (tmp_path / "a.csv").write_text(f"text,label,site\n{''.join(rows)}")
    tables = {
        "data": {
            "source": str(tmp_path / "a.csv"),
            "transfer": {"max_samples": 12},
            "domain_column": "site",
        },
        "clients": {"count": 2, "partition": {"by": "domain"}},
        "privacy": {"min_train_samples": 2},
    }
    refused = []
    for seed in range(9):
        try:
            plan(seeds=[seed], **tables)
        except FedkdError:
            refused.append(seed)
    assert 0 < len(refused) < 9
    good = min({*range(9)} - {*refused})
    with pytest.raises(
        FedkdError, match=rf"min_train_samples=2 .* This happens with seed {refused[0]}\."
    ):
        plan(seeds=[good, refused[0]], **tables)


@pytest.mark.parametrize("name", ["dp-sgd", "gaussian", "laplace"])
def test_noise_that_spends_more_than_the_cap_is_refused(name: str) -> None:
    for noise, refused in ((1e-3, True), (1e5, False)):
        key = "noise_multiplier" if name == "dp-sgd" else "noise_scale"
        privacy = {"epsilon": 3, "mechanism": {"name": name, key: noise}}
        with pytest.raises(FedkdError, match="this noise spends") if refused else nullcontext():
            plan(privacy=privacy)


def test_methods_that_read_embeddings_refuse_models_without_any() -> None:
    hidden, methods = {"hidden_size": 8}, [{"name": "fitnet"}]
    with pytest.raises(FedkdError, match=r"teacher\.hidden_size=0 .*fitnet"):
        plan(method=methods, student=hidden)
    with pytest.raises(FedkdError, match=r"student\.hidden_size=0 .*fitnet"):
        plan(method=methods, teacher=hidden)
    one_linear = hidden | {"override": [{"clients": [0], "hidden_size": 0}]}
    plan(method=methods, student=hidden, teacher=one_linear, clients={"count": 2, "quorum": 1})


@pytest.mark.parametrize(
    ("tables", "words"),
    [
        ({"method": [{"name": "fitnet"}]}, r"teacher\.model='predictions' to be trained here"),
        ({"method": [{"name": "knot", "weights": "bias"}]}, "answer random texts"),
        (
            {"teacher": OWN, "privacy": {"epsilon": 3, "mechanism": {"name": "dp-sgd"}}},
            "was trained before",
        ),
        (
            {
                "privacy": {"secure_aggregation": True},
                "method": [{"name": "cross-entropy", "weights": "size"}],
            },
            r"teacher\.num_train_samples=None to be given",
        ),
        ({}, "be a file that exists"),
    ],
    ids=["embeddings", "bias vector", "private training", "secure aggregation", "no file"],
)
def test_what_a_finished_teacher_cannot_do_is_refused(tables: dict[str, Any], words: str) -> None:
    common = {"clients": {"count": 3}, "teacher": {"model": "predictions", "path": "missing.csv"}}
    with pytest.raises(FedkdError, match=words):
        plan(**common | {"student": {"hidden_size": 8}} | tables)
