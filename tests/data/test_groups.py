"""``data.group_column``, and equal table rows of different people."""

import json
from itertools import combinations
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import tomli_w

import fedkd
from fedkd.app.audit.challenge import sample_challenge_set
from fedkd.app.deploy.approval.decisions import review_plan
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.prepare.classifier_data import build_federation
from fedkd.data.samples import Samples
from fedkd.data.schema import DataSchema
from fedkd.data.split.federated_data import split_federation
from fedkd.data.types.text import Texts
from fedkd.errors import DataError
from fedkd.federation.privacy.mechanisms.pate import assign_shards
from fedkd.metrics.bootstrap import BOOTSTRAP_ERROR, compute_bootstrap_errors, make_bootstrap
from fedkd.models.training import trainer
from tests.app.deploy.federation import init_deployment
from tests.app.deploy.jobs import submit
from tests.app.deploy.reviews import configure
from tests.data.groups import scenario
from tests.errors import raises
from tests.patients import symptoms, visits


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def split(config):
    return split_federation(config.data, config.labels, config.clients, 0, config.server)


def parts(federation):
    clients = [part for client in federation.clients for part in (client.train, client.test)]
    server = [federation.server.train, federation.server.validation] if federation.server else []
    return [federation.transfer, *clients, *server]


@pytest.mark.slow
@pytest.mark.parametrize("by", ["iid", "dirichlet", "quantity", "domain"])
@pytest.mark.parametrize("input_type", ["table", "text"])
def test_each_person_is_in_exactly_one_part(by, input_type):
    frame = visits().assign(site=lambda d: d.patient_id.str[-1].astype(int) % 2)
    if input_type == "text":
        frame["text"] = [f"visit {row}" for row in frame.index]
    tables = {"clients": {"count": 3, "partition": {"by": by}}, "server": {"max_samples": 60}}
    if by == "dirichlet":
        tables["clients"]["partition"]["alpha"] = 1
    found = parts(split(scenario(frame, tables, input_type=input_type, domain_column="site")))
    assert all(set(a.group).isdisjoint(b.group) for a, b in combinations(found, 2))
    assert sum(map(len, found)) == len(frame)
    assert "patient_id" not in found[0].inputs.schema.get("columns", ())


def test_splits_do_not_depend_on_the_order_of_rows():
    first = parts(split(scenario(visits())))
    visits().sample(frac=1, random_state=0).to_csv("b.csv", index=False)
    second = parts(split(scenario(source="b.csv")))
    assert [set(part.group) for part in first] == [set(part.group) for part in second]


def test_a_person_at_two_sites_is_in_one_split():
    visits().iloc[::2].to_csv("a.csv", index=False)
    visits().iloc[81::2].to_csv("b.csv", index=False)
    federation = split(
        scenario(tables={"clients": {"partition": {"by": "source"}}}, source=["a.csv", "b.csv"])
    )
    trained = {group for client in federation.clients for group in client.train.group}
    tested = {group for client in federation.clients for group in client.test.group}
    assert not trained & tested and not (trained | tested) & set(federation.transfer.group)
    assert "groups_at_several_clients" in {warning.code for warning in federation.warnings}


@pytest.mark.parametrize("by", ["iid", "domain"])
@pytest.mark.parametrize("input_type", ["table", "text"])
@pytest.mark.parametrize("num_copies", [0, 3])
def test_later_visits_are_tested_at_the_persons_own_client(by, input_type, num_copies):
    frame = visits().assign(site=lambda d: d.patient_id.str[-1].astype(int) % 2)
    if input_type == "text":
        frame["text"] = [f"visit {row}" for row in frame.index]
    is_later = (frame.index % 8 > 5) | (frame.index >= 720)  # The last ten people are new.
    pd.concat([frame[is_later], frame[:num_copies]]).to_csv("b.csv", index=False)
    tables = {"clients": {"count": 2, "partition": {"by": by}}}
    data = {"source": {"train": "a.csv", "test": "b.csv"}, "domain_column": "site"}
    data["transfer"] = {"source": "c.csv"}
    frame[:20].assign(patient_id="public", m0=9, text=range(20)).to_csv("c.csv", index=False)
    if input_type == "table":
        data["input_columns"] = ["m0", "m1", "m2", "m3"]
    federation = split(scenario(frame[~is_later], tables, input_type=input_type, **data))
    first, second = ({*client.train.group, *client.test.group} for client in federation.clients)
    assert first.isdisjoint(second)
    assert sum(len(client.test) for client in federation.clients) == is_later.sum() + num_copies
    counts = {warning.code: warning.details.get("count") for warning in federation.warnings}
    assert counts["groups_in_both_splits"] == 90
    assert counts.get("train_test_overlap", 0) == num_copies


def test_earlier_visits_of_tested_people_can_be_public_or_the_servers():
    frame = visits()
    frame[7::8].to_csv("b.csv", index=False)
    source = {"train": "a.csv", "test": "b.csv"}
    tables = {"server": {"max_samples": 70}}
    federation = split(scenario(frame[frame.index % 8 < 7], tables, source=source))
    assert (len(federation.transfer), len(federation.server.samples)) == (98, 70)


def test_audit_takes_no_later_visit_of_a_member_for_a_non_member():
    private = Samples.of(Texts("abcd"), [0] * 4, ["P1", "P1", "P2", "P2"])
    later = Samples.of(Texts("efg"), [0] * 3, ["P1", "P3", "P2"])
    options = {"unseen": np.empty(0, int), "max_samples": 9, "seed": 0, "client": "a"}
    assert list(sample_challenge_set(private, later, Texts(), **options).inputs)[1:] == ["f"]


def test_unusable_groups_are_refused():
    visits().to_csv("a.csv", index=False)
    with raises(DataError, key="data.group_column", value="patient_id"):
        split(scenario(input_columns=["m0", "patient_id"]))
    with raises(DataError, key="data.group_column", suggestion="patient_id"):
        split(scenario(group_column="patientid"))
    with raises(DataError, code="bad_rows", value=list(range(1, 9))):
        split(scenario(visits().replace("P000", "")))


def test_validation_splits_and_pate_shards_keep_groups_whole():
    groups = visits().patient_id.to_numpy(str)
    train, validation = trainer.train_val_split(len(groups), 0.2, 0, groups.tolist())
    assert len(validation) == 160 and len(train) == 640
    assert set(groups[train]).isdisjoint(groups[validation])
    shards = assign_shards([f"visit {row}" for row in range(800)], 5, 0, groups.tolist())
    assert len(set(shards)) == 5 and len(set(zip(groups, shards, strict=True))) == 100


def test_repeating_each_person_does_not_narrow_the_interval():
    rng = np.random.default_rng(0)
    probs, y_true = rng.dirichlet([1, 1], 50), rng.integers(2, size=50)

    def errors(rows, groups):
        bootstrap = make_bootstrap(y_true[rows], 1 - np.eye(2), None, groups=groups)
        return compute_bootstrap_errors({"a": probs[rows]}, ["a"], bootstrap)["a"][BOOTSTRAP_ERROR]

    repeated = np.repeat(np.arange(50), 8)
    assert errors(repeated, repeated) == pytest.approx(errors(np.arange(50), None))


def test_record_level_privacy_warns_that_it_does_not_cover_a_person():
    privacy = {"epsilon": 3, "unit": "record"}
    DataSchema.from_dict({"fields": [{"name": "m0", "type": "number"}]}).write(Path("schema.json"))
    federation = build_federation(scenario(visits(), {"privacy": privacy}, schema="schema.json"), 0)
    (warning,) = (w for w in federation.warnings if w.code == "person_not_covered")
    assert warning.details["max_records"] == 8


@pytest.mark.slow
def test_run_validates_on_other_people_and_keeps_their_ids_on_the_clients(tmp_path, monkeypatch):
    splits = []
    original = trainer.train_val_split

    def record(num_samples, fraction, seed, groups=()):
        splits.append((num_samples, len(groups)))
        return original(num_samples, fraction, seed, groups)

    monkeypatch.setattr(trainer, "train_val_split", record)
    data = {"source": visits(), "input_type": "table", "label_column": "outcome"}
    data |= {
        "group_column": "patient_id",
        "transfer": {"from": "train", "max_samples": 96, "num_augmented": 0},
    }
    model = {"model": "mlp", "epochs": 1}
    settings = {"data": data, "clients": {"count": 2}, "teacher": model, "student": model}
    settings["algorithm"] = {"name": "one-shot"}
    (seed,) = fedkd.run(settings | {"method": "cross-entropy"}).seeds
    assert {(272, 272), (544, 544), (96, 96)} <= set(splits)  # teachers and both baselines
    files = (file for file in seed.root.rglob("*") if file.is_file())
    holders = {file for file in files if b'"P0' in file.read_bytes()}
    assert holders and all(file.is_relative_to(seed.clients) for file in holders)
    errors = json.loads(seed.result.read_text())["methods"]["cross-entropy"][BOOTSTRAP_ERROR]
    assert errors["accuracy"] > 0.13  # The rule of three for 20 people, rather than 160 rows.


@pytest.mark.slow
def test_deployed_client_stores_its_own_groups_and_bins_its_own_target(tmp_path):
    frame = visits().assign(outcome=lambda d: d.m0)
    frame.iloc[:400].to_csv("public.csv", index=False)
    data = {"input_type": "table", "label_column": "outcome", "group_column": "patient_id"}
    public = {
        "source": str(tmp_path / "public.csv"),
        "transfer": {"from": "train", "max_samples": 200, "num_augmented": 0},
    }
    values = {"name": "a", "data": data | public}
    values |= {"labels": {"bins": [-9, 0, 9]}, "clients": {"count": 2}, "privacy": {"epsilon": 3}}
    values |= {"method": [{"name": "cross-entropy"}], "run": {"backend": "remote"}}
    (tmp_path / "a.toml").write_text(tomli_w.dumps(values))
    init_deployment(tmp_path, ["a", "b"], "localhost", 8443, tmp_path / "a.toml")
    job, client, own = submit(tmp_path), tmp_path / "clients" / "a", frame.iloc[400:]
    own.to_csv(client / "data.csv", index=False)
    data |= {"path": "data.csv", "num_people": 50}
    configure(client, data=data | {"bins": [-9, 1, 9]}, teacher={"model": "mlp"})
    with raises(DataError, key="data.bins"):
        JobPlan(client, job)
    configure(client, data=data | {"bins": [-9, 0, 9]}, teacher={"model": "mlp"})
    (plan := JobPlan(client, job)).write()
    stored = Samples.read(plan.seeds[0].run_dir / "private.jsonl")
    assert list(stored.group) == own.patient_id.tolist()
    assert stored.label.tolist() == (own.outcome >= 0).tolist()
    assert plan.policy.protected_unit == "person"
    assert "person_not_covered" not in {getattr(line, "code", "") for line in review_plan(plan)}


def test_rows_that_are_equal_by_chance_are_different_people():
    symptoms(500, 1).drop(columns="outcome").to_csv("public.csv", index=False)
    federation = split(
        scenario(symptoms(1000), group_column=None, transfer={"source": "public.csv"})
    )
    assert len(federation.transfer) == 500
    assert sum(len(client.train) for client in federation.clients) == 800
    with raises(DataError, key="data.transfer.source"):  # The same file is still recognized.
        split(scenario(group_column=None, transfer={"source": "a.csv"}))


def test_copies_of_measurements_are_one_record_unless_their_ids_differ():
    once = visits().iloc[::8]
    twice = pd.concat([once, once.assign(patient_id=once.patient_id + "b")])
    settings = {
        "transfer": {"from": "train", "max_samples": 40, "num_augmented": 0},
        "input_columns": ["m0", "m1", "m2", "m3"],
    }
    copies = parts(split(scenario(twice, group_column=None, **settings)))
    assert sum(map(len, copies)) == 160  # The transfer set has one copy of each of its rows.
    assert sum(map(len, parts(split(scenario(**settings))))) == 200


def test_secure_aggregation_omits_transfer_rows_that_equal_test_rows():
    tables = {"privacy": {"secure_aggregation": True}, "clients": {"count": 4}}
    federation = build_federation(scenario(symptoms(200), tables, group_column=None), 0)
    tested = {key for client in federation.clients for key in client.test.inputs.content_keys()}
    assert tested.isdisjoint(federation.transfer.inputs.content_keys())
