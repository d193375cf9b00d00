"""`fedkd check` says no where `fedkd run` would, before any teacher is trained."""

from __future__ import annotations

from typing import Any

import pytest

from fedkd.errors import FedkdError
from tests.classification.test_prepare import plan

HIDDEN = {"hidden_size": 8}
GAUSSIAN = {"epsilon": 9, "mechanism": {"name": "gaussian"}}
RESPONSE = {"epsilon": 9, "mechanism": {"name": "randomized-response"}}
PATE = {"epsilon": 9, "mechanism": {"name": "pate", "num_teachers": 400}}
DP_SGD = {"epsilon": 9, "mechanism": {"name": "dp-sgd"}}


@pytest.mark.parametrize(
    ("tables", "told"),
    [
        (
            {
                "data": {"source": "generated:clusters", "transfer": {"max_samples": 9}},
                "student": {"model": "mlp"},
                "teacher": {"model": "mlp"},
                "method": [{"name": "kd", "aggregation": {"abstain": "density-ratio"}}],
            },
            r"method\.0\.aggregation\.abstain='density-ratio' to be 'none' for vectors",
        ),
        (
            {"method": [{"name": "kd"}, {"name": "knot", "geometry": "ordinal"}]},
            r"method\.1\.geometry='ordinal' to come with labels\.values",
        ),
        ({"privacy": {"max_queries": 8}}, "privacy.max_queries=8 to be at least 9"),
        ({"privacy": {"max_bytes": 80}}, "privacy.max_bytes=80 to be at least"),
        (
            {"privacy": {"allowed_requests": ["describe", "train"]}},
            "privacy.allowed_requests=.* to hold 'predict_transfer'",
        ),
        ({"privacy": {"mechanism": {"name": "dp-sgd"}}}, r"ted privacy\.epsilon=None to be given"),
        ({"privacy": {"mechanism": {"name": "pate"}}}, r"ted privacy\.epsilon=None to be given"),
        (
            {"privacy": {"min_train_samples": 900}},
            r"ted privacy\.min_train_samples=900 to be at most",
        ),
        pytest.param(
            {"privacy": DP_SGD, "teacher": {"model": "transformer"}},
            "trainable with 'dp-sgd'",
            marks=pytest.mark.slow,  # it imports transformers
        ),
        ({"privacy": PATE}, "private rows='fewer' to be at least 400 for 'pate'"),
        (
            {"privacy": RESPONSE, "method": [{"name": "knot", "weights": "bias"}]},
            "'randomized-response' to cover 'bias'",
        ),
        (
            {"privacy": GAUSSIAN, "method": [{"name": "lelp"}], "teacher": {"hidden_size": 64}},
            "'gaussian' to cover 'send_consensus', which 'lelp",
        ),
        ({"student": {"model": "static", "name": "./gone"}}, r"student\.name='./gone' to be a fol"),
        ({"teacher": {"model": "static", "name": "./gone"}}, r"teacher\.name='./gone' to be a fol"),
        (
            {
                "method": [{"name": "lelp", "split_at": "server", "num_subclasses": 9}],
                "teacher": HIDDEN,
            },
            r"embedding=8 to be at least num_subclasses = 9 wide for 'lelp",
        ),
        ({"method": [{"name": "lelp"}], "teacher": HIDDEN}, r"subclasses \+ outputs = 12 wide"),
        (
            {"method": [{"name": "lelp", "splitter": "learned"}], "teacher": {"num_subclasses": 3}},
            r"teacher\.num_subclasses=3 to be 5",
        ),
        (
            {
                "method": [{"name": "lelp", "num_subclasses": 2}],
                "teacher": {"hidden_size": 64, "override": [{"clients": [1], "hidden_size": 0}]},
            },
            r"teacher\.override\.0\.hidden_size=0 to be above 0 for 'lelp.*'\. Try hidden_size = 64",
        ),
        (
            {"faults": {"rate": 1.0, "kinds": ["corrupt", "drop"]}},
            "faults.rate=1.0 to leave clients.quorum=2 clients a whole reply",
        ),
        (
            {"faults": {"rate": 0.5, "clients": ["client-7"]}},
            "faults.clients='client-7' to name a client .* Try 'client-",
        ),
        (
            {"privacy": DP_SGD, "seeds": [0, 1, 2], "run": {"backend": "remote"}},
            "privacy.epsilon=9.0 to be at least .* 3 seeds, which share the budget",
        ),
        (
            {"run": {"backend": "remote"}},
            r"data\.transfer\.max_samples=9 to be at least 50 on real",
        ),
        (
            {
                "privacy": {"max_queries": 20},
                "method": [{"name": "knot", "weights": "bias"}],
                "release": {"num_bias_inputs": 12},
            },
            "privacy.max_queries=20 to be at least 21",
        ),
    ],
)
def test_what_no_client_would_answer_is_refused(tables: dict[str, Any], told: str) -> None:
    with pytest.raises(FedkdError, match=told):
        plan(**tables)


def test_clients_that_the_quorum_spares_may_refuse() -> None:
    override = {"clients": [1], "min_train_samples": 1000}
    planned = plan(privacy={"override": [override]}, clients={"count": 2, "quorum": 1})
    assert any("client-1 would refuse" in warning for warning in planned.warnings)


def test_a_single_round_asks_all_clients_about_all_rows() -> None:
    """Noise was calibrated to rounds.samples_per_round, and the budget did not suffice for all."""
    alone = plan(privacy=GAUSSIAN)
    rounds = {"count": 1, "samples_per_round": 4, "clients_per_round": 1}
    planned = plan(privacy=GAUSSIAN, rounds=rounds, clients={"count": 2, "quorum": 2})
    assert planned.releases == alone.releases
    assert plan(rounds=rounds | {"samples_per_round": 4000}).num_transfer == alone.num_transfer


def test_what_one_client_lacks_is_told_of_the_table_that_it_is_alone_in() -> None:
    """A common epsilon would be refused: the other client has no mechanism that bounds it."""
    override = {"clients": ["client-1"], "mechanism": {"name": "randomized-response"}}
    with pytest.raises(FedkdError, match=r"ted privacy\.override\.0\.epsilon=None to be given"):
        plan(privacy={"override": [override]})
    plan(privacy={"override": [override | {"epsilon": 3}]})
    with pytest.raises(FedkdError, match=r"ted privacy\.mechanism='none' to bound epsilon"):
        plan(privacy={"override": [override], "epsilon": 3})


@pytest.mark.parametrize(
    ("backend", "told"),
    [
        ("inline", ("50 of a seed epsilon 9 of", "ends after 50 answers", "2 seeds is accounted")),
        (
            "remote",
            ("50 of a seed epsilon 5", "ends after 100 answers", "share the budget: epsilon 9"),
        ),
    ],
)
def test_the_budget_is_forecast_over_the_seeds_that_share_it(
    backend: str, told: tuple[str, ...]
) -> None:
    data = {"source": "generated:moods", "transfer": {"max_samples": 50}, "max_samples": 150}
    planned = plan(privacy=GAUSSIAN, seeds=[0, 1], run={"backend": backend}, data=data)
    sentences = " ".join(sentence for _, sentence in planned.releases)
    assert all(part in sentences for part in told), sentences
