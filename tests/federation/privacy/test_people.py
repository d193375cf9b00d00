"""Person-level DP: a person changes every DP release by at most what its noise is scaled to."""

import itertools
from dataclasses import replace
from pathlib import Path

import dp_accounting
import numpy as np
import pytest
import torch
from hypothesis import example, given, settings

from clients.client import Client, load_client
from clients.statistic_requests import StatisticRequest
from clients.student_evaluation import save_predictions
from fedkd._utils.plugins import load_plugins
from fedkd.app.report.leakage import describe_leakage
from fedkd.app.report.model_cards import privacy_metadata
from fedkd.app.run.task_type import make_plan
from fedkd.data.schema import DataSchema
from fedkd.data.types import to_inputs
from fedkd.errors import PolicyError
from fedkd.federation.ancestors import read_lineage
from fedkd.federation.client_config import ClientConfig
from fedkd.federation.privacy import dp_sgd_training
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.keystream import NoiseKey
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.mechanisms.base import TeacherSetup
from fedkd.federation.privacy.mechanisms.dp_sgd import DPSGD
from fedkd.federation.privacy.people import sum_over_people
from fedkd.federation.privacy.policy import resolve_unit, write_policy
from fedkd.federation.releases import STATISTICS
from fedkd.federation.releases.class_sums import projection_parameters
from fedkd.federation.releases.public_features import frozen_features
from fedkd.federation.releases.statistic import Query
from fedkd.federation.run_lookup import seed_guarantee
from fedkd.generators import TableKind
from fedkd.generators.prototypes import fit_projection
from fedkd.models.spec import ModelSpec
from fedkd.results.seed_result import load_results
from tests.cache.tiny import complete
from tests.data.groups import scenario
from tests.errors import codes, raises
from tests.federation.privacy.people import (
    CLASSES,
    HEAVY_PERSON,
    OTHER,
    ROWS,
    SCHEMA,
    Record,
    neighbors,
    samples,
)
from tests.patients import visits

MLP = ModelSpec(model="mlp", hidden_sizes=[4])
TEXTS = to_inputs(["red green blue", "cyan pink gray", "red", "none of these words"])
PROBS = np.array([[1, 0], [0, 1], [0.5, 0.5], [0.2, 0.8]])


OPPOSITE_RECORDS = [OTHER, Record("z", 0, 1), Record("z", 1, 0)], [OTHER, Record("z", 0, 1)]


def queries():
    """Return the samples and a query for each statistic that can be released with noise."""
    features = frozen_features(MLP, ROWS, ROWS)
    plans = {
        "class_sums": (ROWS, projection_parameters(features, fit_projection(features, 2))),
        "embedding_statistics": (ROWS, dict.fromkeys(("dim", "moment_dim"), features.shape[1])),
        "table_statistics": (ROWS, {"num_bins": 4, "moments": TableKind(2, SCHEMA).moments}),
        "text_statistics": (TEXTS, {"vocabulary": "red green blue cyan pink gray", "max_words": 3}),
        "hashed_words": (TEXTS, {"num_buckets": 4}),
        "evaluation": (TEXTS, {}),
        "label_counts": (TEXTS, {}),  # a plugin that knows nothing about people
    }
    return {name: (pool, Query(2, pool, plan, SCHEMA)) for name, (pool, plan) in plans.items()}


def test_every_statistic_with_noise_is_covered_below():
    kinds = STATISTICS.built_in().items()
    assert {name for name, kind in kinds if "noisy-sums" in kind.protected_by} < set(queries())


@pytest.mark.parametrize(
    "name",
    [
        "class_sums",
        "embedding_statistics",
        "table_statistics",
        "text_statistics",
        "hashed_words",
        "evaluation",
        "label_counts",
    ],
)
def test_person_changes_the_integers_of_a_statistic_by_at_most_its_sensitivity(
    tmp_path, monkeypatch, name
):
    load_plugins([str(Path(__file__).with_name("label_counts.py"))])
    pool, query = queries()[name]
    statistic = STATISTICS.find(name)()
    folders = (tmp_path / str(index) for index in itertools.count())
    config = ClientConfig("a", 0, CLASSES, MLP, "float32", "mean", 1, ".")

    def send(records):
        client = Client(next(folders), config)
        data = samples(records, pool)
        write_policy(client.folder, PrivacyPolicy(unit="person", mechanism={"name": "gaussian"}))
        data.write(client.folder / "private.jsonl")
        probs = PROBS[[record.sample for record in records]]
        save_predictions(client, probs, client.load_private_data("private"))
        values = StatisticRequest(client, statistic, query, "").compute()
        assert values.dtype == np.int64
        return values

    def change(pair):
        return np.linalg.norm(send(pair[0]) - send(pair[1])) / statistic.sent_sensitivity(query)

    @settings(max_examples=15, deadline=None, database=None)
    @given(neighbors())
    @example(HEAVY_PERSON)
    @example(OPPOSITE_RECORDS)
    def check(pair):
        assert change(pair) <= 1

    check()
    # No record attains the sensitivity of the metrics, and these few buckets make words collide.
    assert change(HEAVY_PERSON) > (0.8 if name in ("evaluation", "hashed_words") else 0.9)


def test_people_count_equally_and_all_of_a_few_records_are_used():
    records = [Record("a", 0, 0), *[Record("b", 0, 1)] * 30, Record("c", 0, 0), Record("c", 1, 1)]
    data = samples(records, TEXTS)

    def count_labels(data):
        return 4096 * np.bincount(data.label, minlength=2)

    assert sum_over_people(count_labels, data, 4096) / 4096 == pytest.approx([1.5, 1.5], rel=1e-3)
    with raises(PolicyError, key="data.group_column"):
        sum_over_people(count_labels, data.with_columns(group=()), 4096)


def test_person_changes_each_sum_of_dp_sgd_by_at_most_its_sensitivity(tmp_path, monkeypatch):
    # With this learning rate, both datasets are evaluated at the same weights.
    mechanism = DPSGD(steps=10, noise_multiplier=1, max_grad_norm=0.01, learning_rate=1e-30)
    setup = TeacherSetup(tmp_path, MLP, CLASSES, 0, NoiseKey(0, "a"), None, 1e-5, unit="person")
    seen = {}

    def spy(name):
        original = getattr(dp_sgd_training, name)

        def record(*arguments):
            seen[name] = original(*arguments)
            return seen[name]

        monkeypatch.setattr(dp_sgd_training, name, record)

    spy("_clipped_sum")
    spy("_residual_sum")
    # A residual is largest if the model is sure of another class than the person's.
    sure = torch.tensor([1.0, 0.0], dtype=torch.float64)
    monkeypatch.setattr(dp_sgd_training, "_predict", lambda _, rows: sure.expand(len(rows), 2))

    def sums(records):
        seen.clear()
        data = samples(records, ROWS)
        own = replace(setup, groups=data.group, declared_samples=1000)
        mechanism.fit_teacher(own, data.inputs, data.label, ROWS)
        gradient = torch.cat([part.flatten() for part in seen["_clipped_sum"]]).numpy()
        return gradient / 0.01, seen["_residual_sum"] / 2**0.5

    def changes(pair):
        return [np.linalg.norm(a - b) for a, b in zip(*map(sums, pair), strict=True)]

    @settings(max_examples=8, deadline=None, database=None)
    @given(neighbors())
    @example(HEAVY_PERSON)
    @example(OPPOSITE_RECORDS)
    def check(pair):
        assert max(changes(pair)) <= 1 + 1e-4

    check()
    assert changes(HEAVY_PERSON) == pytest.approx([1, 1], abs=1e-3)
    with raises(PolicyError, key="data.group_column"):
        mechanism.fit_teacher(setup, ROWS, np.zeros(4, int), ROWS)


def test_mechanism_without_a_person_level_form_is_refused(monkeypatch):
    policy = PrivacyPolicy(mechanism={"name": "dp-sgd"})
    monkeypatch.setattr(DPSGD, "protects_people", False)
    with raises(PolicyError, key="mechanism", value="dp-sgd"):
        resolve_unit(policy, None, has_groups=True)
    assert resolve_unit(policy, "record", has_groups=True).protected_unit == "record"


@pytest.mark.slow
@pytest.mark.parametrize(
    "privacy",
    [
        {"mechanism": {"name": "dp-sgd", "steps": 10}},
        {"mechanism": {"name": "pate", "num_teachers": 2}},
        {"statistics": [{"name": "evaluation"}], "secure_aggregation": True},
    ],
    ids=["dp-sgd", "pate", "statistics"],
)
def test_run_with_groups_protects_people_at_the_epsilon_of_dp_accounting(
    tmp_path, monkeypatch, privacy
):
    monkeypatch.chdir(tmp_path)
    public = visits().drop(columns=["patient_id", "outcome"]).iloc[::10] + 0.001
    public.to_csv("public.csv", index=False)
    model = {"model": "mlp", "epochs": 1, "hidden_sizes": []}
    tables = {"privacy": privacy | {"epsilon": 3}, "teacher": model, "student": model}
    tables["clients"] = {"count": 4, "evaluate_student": "statistics" in privacy}
    tables["run"] = {"baselines": False}
    DataSchema.from_dict({"fields": [{"name": n, "type": "number"} for n in public]}).write(
        "s.json"
    )
    transfer = {"source": "public.csv", "num_augmented": 0}
    planned = scenario(visits(), tables, transfer=transfer, schema="s.json")
    plan = make_plan(planned)
    assert "person_not_covered" not in codes(plan.warnings)
    assert any("one person's records" in text for _, text in plan.releases)
    run = complete(planned)
    guarantee = seed_guarantee(run)
    assert guarantee.unit == "person"
    assert privacy_metadata(read_lineage(run))["unit"] == "person"
    assert "person-level" in describe_leakage(load_results(run.root))[0]
    accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    for entry in read_ledger(run.client(0) / "ledger.jsonl"):
        if event := entry["event"]:
            accountant.compose(dp_accounting.GaussianDpEvent(event["noise"]), event["count"])
    assert guarantee.epsilon == pytest.approx(accountant.get_epsilon(1e-5), abs=0.01)
    assert 2.99 < guarantee.epsilon <= 3
    assert load_client(run.client(0)).describe()["num_samples"] == 20  # of its 160 rows
