"""A node in a user's Flower app keeps its policy, budget and secrets against a hostile server."""

import json
import shutil
import tomllib
from copy import deepcopy
from datetime import date
from decimal import Decimal

import numpy as np
import pandas as pd
import pytest
import safetensors.torch
import torch

from clients.client import load_client
from clients.site import LocalSite
from fedkd.algorithms.anchored import TEACHING
from fedkd.app.deploy.approval.decisions import reject_job
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.errors import DataError, DeployError, PolicyError, QuorumError, ReleaseError
from fedkd.federation.protocol.compression import decompress_reply
from fedkd.federation.protocol.input_encoding import iter_chunks
from fedkd.federation.protocol.job import Job
from fedkd.federation.protocol.messages import ROUND, read_refusal
from fedkd.federation.protocol.release import ARRAYS
from fedkd.flower.job import JOIN
from fedkd.models.teachers.base import NUM_TRIED_SAMPLES
from tests.errors import assert_refused, raises
from tests.flower.apps import ONE_SHOT, ROWS, SCHEMA, SITES, SYNTHETIC, App, accuracy, table
from tests.protocol_version import other_protocol

PRIVATE = SYNTHETIC | {"privacy": {"epsilon": 3.0, "delta": 1e-5}, "algorithm": None}
BUDGET = {"epsilon": 4.0, "delta": 1e-5}


@pytest.fixture(autouse=True)
def delays(monkeypatch):
    """Record the minimum time of each delayed reply, instead of waiting for it."""
    minimums = []

    def record(elapsed, minimum, phase):
        minimums.append(minimum)
        return 0

    monkeypatch.setattr("fedkd.app.deploy.reply_times.round_up", record)
    return minimums


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    app = App(tmp_path_factory.mktemp("finished"), SYNTHETIC)
    app.first_seed = app.run().seeds[0]
    return app


def stop_after_joining(message, context, call_next):
    if message.metadata.message_type == "query.describe":
        raise KeyboardInterrupt
    return call_next(message, context)


@pytest.fixture
def app(tmp_path):
    """Nodes that have joined the job, and answered nothing else."""
    app = App(tmp_path, SYNTHETIC).connect(stop_after_joining)
    with pytest.raises(KeyboardInterrupt):
        app.run()
    return app


def spent(app):
    return max(entry["epsilon_spent"] or 0 for entry in app.ledger())


def with_weights(fields, change):
    weights = safetensors.torch.load(fields["block"])
    data = safetensors.torch.save({name: change(tensor) for name, tensor in weights.items()})
    return fields | next(iter_chunks(data, len(data)))


@pytest.mark.slow
def test_scenario_is_approved_only_under_the_protocol_that_first_ran_it(tmp_path):
    scenario = ONE_SHOT | {"method": [{"name": "cross-entropy"}]}
    app = App(tmp_path, scenario)
    with other_protocol():
        app.run()
    ledger = app.ledger()
    with raises(DeployError, code="outdated_job"):
        app.connect().run()
    shutil.rmtree(tmp_path / "server")  # The nodes must not rely on the server's check.
    with raises(QuorumError, key="clients.quorum"):
        app.connect().run()
    assert_refused(app.ask(JOIN, app.request(JOIN)), PolicyError, code="outdated_job")
    assert app.ledger() == ledger
    assert App(tmp_path, scenario | {"name": "again"}).run().student


def test_nodes_refuse_a_server_of_another_protocol_before_any_release(tmp_path, monkeypatch):
    monkeypatch.setattr("fedkd.flower.server.PROTOCOL_VERSION", 6)
    app = App(tmp_path, SYNTHETIC)
    with raises(QuorumError, value=3):
        app.run()
    (request,) = app.requests
    assert_refused(app.ask(*request), PolicyError, code="version_mismatch")


@pytest.mark.slow
def test_budget_persists_across_runs_and_data_versions(tmp_path, delays, caplog):
    app = App(tmp_path, PRIVATE, policy=BUDGET)
    assert accuracy(app.run().student) > 0.8
    assert spent(app) == pytest.approx(3, abs=0.05)
    assert len(delays) >= 3 * (len(app.requests) - 1)

    app = App(tmp_path, PRIVATE | {"name": "second"}, [rows[1:] for rows in SITES], policy=BUDGET)
    app.run()  # with what is left
    assert 3.9 < spent(app) <= 4

    app = App(tmp_path, PRIVATE | {"name": "third"}, policy=BUDGET)
    with raises(QuorumError, key="clients.quorum", value=0):
        app.run()
    assert "BudgetError" in caplog.text and spent(app) <= 4


@pytest.mark.slow
def test_module_learns_from_masked_and_noisy_replies(tmp_path):
    student = {"model": torch.nn.Linear(2, 2), "max_steps": 60, "learning_rate": 0.2}
    scenario = {key: value for key, value in PRIVATE.items() if key != "teacher"}
    scenario |= {"student": student, "privacy.secure_aggregation": True, "clients.count": 4}
    policy = BUDGET | {"max_unmasked_epsilon": 12.0}
    app = App(tmp_path, scenario, [*SITES, table(300, 3)], policy=policy)
    assert accuracy(app.run().student) > 0.8
    assert app.request("query.secagg_unmask") and spent(app) > 0


@pytest.mark.slow
@pytest.mark.parametrize("uses_dp", [False, True])
def test_noise_does_not_follow_from_the_seed(uses_dp, finished, tmp_path):
    if uses_dp:
        first, second = (App(tmp_path / n, PRIVATE, policy=BUDGET).run().seeds[0] for n in "ab")
    else:
        first, second = finished.first_seed, App(tmp_path, SYNTHETIC).run().seeds[0]
    assert first.generator.read_bytes() != second.generator.read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own", "changes"),
    [
        (PRIVATE, {"privacy": None, "algorithm.bounded": True}),
        (PRIVATE, {"privacy.epsilon": 4.0}),
        (
            SYNTHETIC | {"privacy.secure_aggregation": True, "algorithm.bounded": False},
            {"privacy.secure_aggregation": False},
        ),
        (SYNTHETIC, {"algorithm.rounds": 6}),
        (SYNTHETIC, {"seeds": [1]}),
        (SYNTHETIC, {"student.hidden_sizes": [64]}),
        (SYNTHETIC, {"data.schema": {"fields": SCHEMA["fields"][:1]}}),
        (ONE_SHOT, {"data.source": -ROWS}),
        (ONE_SHOT, {"method": "embedding-distillation"}),
        (ONE_SHOT | {"method": "lelp"}, {"method.0.num_subclasses": 50}),
    ],
)
def test_server_cannot_choose_settings_or_queries(own, changes, tmp_path):
    app = App(tmp_path, own)
    with raises(QuorumError, key="clients.quorum", value=0):
        app.run(changes)
    assert_refused(app.ask(JOIN, app.request(JOIN)), PolicyError, code="other_job")
    assert_refused(app.ask("query.describe", {}), PolicyError, code="not_approved")


@pytest.mark.parametrize(
    ("index", "changes", "code"),
    [(0, {"num_samples": 9}, "not_in_roster"), (1, {"num_samples": 9}, "other_roster")],
)
def test_node_serves_a_scenario_with_one_roster(index, changes, code, app):
    fields = app.request(JOIN)
    roster = json.loads(fields["roster"])
    roster["members"][index] |= changes
    assert_refused(app.ask(JOIN, fields | {"roster": json.dumps(roster)}), PolicyError, code=code)


@pytest.mark.slow
def test_renaming_a_peer_gets_no_second_job(app):
    shutil.rmtree(app.root / "server")
    app.change(2, name="other", folder=app.root / "other")
    with raises(QuorumError, value=1):
        app.connect().run()
    assert_refused(app.ask(JOIN, app.request(JOIN)), PolicyError, code="other_roster")


def test_run_config_cannot_select_an_approved_job(app):
    app.connect(run_config={"run-folder": f"{app.request(JOIN)['job']}/0"})
    assert_refused(app.ask("query.describe", {}), PolicyError, code="not_approved")


@pytest.mark.slow
def test_joining_again_neither_repeats_nor_restores_an_approval(app):
    fields = app.request(JOIN)
    assert read_refusal(app.ask(JOIN, fields)) is None and len(app.ledger()) == 1
    reject_job(app.nodes[0].folder, fields["job"])
    assert_refused(app.ask(JOIN, fields), DataError, code="withheld")
    assert app.ledger()[-1]["decision"]["outcome"] == "revoked"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "logged"),
    [
        ({"policy": {}}, "allow_without_dp"),
        ({"policy": {"allow_without_dp": True, "allow": ["defaults", "-bais"]}}, "bais"),
        ({"data": SITES[1]}, "data version"),
        ({"teacher": "mlp"}, "teacher"),
        ({"name": "other"}, "`folder`"),
    ],
)
def test_resumed_run_never_ignores_a_change_of_the_node(changes, logged, app, caplog):
    fields = app.request(JOIN)
    app.change(0, **changes)
    assert_refused(app.connect().ask(JOIN, fields), DataError, code="withheld")
    assert logged in str(caplog.records[-1].exc_info[1])


def test_errors_in_the_data_or_its_loader_stay_on_the_node(app, caplog):
    fields = app.request(JOIN)
    app.change(0, data=SITES[0].assign(label="secret"))
    invalid = read_refusal(app.ask(JOIN, fields))
    app.nodes.clear()
    assert read_refusal(app.ask(JOIN, fields)) == invalid
    assert "secret" in caplog.text and "secret" not in str(invalid)


@pytest.mark.slow
def test_model_exception_text_stays_on_the_node(tmp_path):
    def predict(rows):
        assert len(rows) <= NUM_TRIED_SAMPLES, "secret"
        return [{"no": 0.5, "yes": 0.5}] * len(rows)

    app = App(tmp_path, ONE_SHOT | {"clients.quorum": 2})
    app.change(0, teacher=predict, data=None)
    assert "secret" not in str(list(app.run().seeds[0].records("events")))
    assert "secret" in next(app.nodes[0].folder.rglob("errors.log")).read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "code"),
    [
        (lambda t: t / 0 if t.is_floating_point() else t, "not_finite"),
        (lambda t: t[None], "tensor_shape"),
    ],
)
def test_node_refuses_invalid_weights(change, code, app, finished):
    for message_type, sent in finished.requests:
        fields = {key: value for key, value in sent.items() if not key.startswith("ledger_")}
        if fields.get("input") == "student":
            break
        if message_type not in (JOIN, "query.describe"):
            app.ask(message_type, fields)
    assert_refused(app.ask("train.send", with_weights(fields, change)), ReleaseError, code=code)


@pytest.mark.slow
def test_node_answers_one_request_per_round(finished):
    teach = finished.request("train.step", step=TEACHING)
    student = finished.request("train.send", input="student")
    first, second = (
        decompress_reply(finished.ask("train.step", teach), 10**6)[ARRAYS] for _ in range(2)
    )
    assert [a.data for a in first.values()] == [a.data for a in second.values()]
    other = finished.ask("train.send", with_weights(student, torch.neg))
    assert_refused(other, PolicyError, key="student")
    assert_refused(finished.ask("train.step", teach | {ROUND: 6}), ReleaseError, key="round")

    (config,) = finished.nodes[0].folder.glob("state/*/0/client.json")
    client = load_client(config.parent)
    digest = LocalSite(client, client.schedule.step(TEACHING, teach[ROUND]), 600).digest
    reweighted = finished.ask("train.step", teach | {"total_samples": 600, "inputs": digest})
    assert_refused(reweighted, PolicyError, key="total_samples")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "stray", "kind"),
    [
        ([0.27, 1.125, 1e-7], "n/a", list),
        ([0.27, 1.125, 1e-7], "n/a", pd.Categorical),
        ([True, False, True], "n/a", list),
        ([Decimal("1.500"), Decimal("2.125")], "n/a", list),
        ([1, 2, 0], date(2020, 1, 1), list),
        ([1, 2, 0], date(2020, 1, 1), pd.Categorical),
    ],
)
def test_one_record_does_not_change_how_the_others_are_read(tmp_path, values, stray, kind):
    def read(name, column):
        app = App(
            tmp_path / name, scenario, [SITES[0].assign(a=kind(column)), *SITES[1:]], policy=BUDGET
        )
        with pytest.raises(KeyboardInterrupt):
            app.connect(stop_after_joining).run()
        folder = tmp_path / name / "site-0"
        (job,) = folder.glob("state/*/job.json")
        return JobPlan(folder, Job.from_bytes(job.read_bytes())).private.inputs.numbers[1:]

    scenario = deepcopy(PRIVATE)
    scenario["data"]["schema"]["fields"][0] |= {"decimalChar": ",", "groupChar": "."}
    cells = np.resize(values, len(SITES[0])).tolist()
    np.testing.assert_array_equal(read("mixed", [stray, *cells[1:]]), read("plain", cells))


@pytest.mark.slow
def test_node_with_groups_protects_people_although_the_job_names_none(tmp_path):
    x = SITES[0][["a", "b"]].to_numpy()
    triple = (x, SITES[0].label.to_numpy(), np.arange(len(x)) // 3)
    fields = [field | {"name": f"x{index}"} for index, field in enumerate(SCHEMA["fields"])]
    scenario = PRIVATE | {"data": PRIVATE["data"] | {"schema": {"fields": fields}}}
    app = App(tmp_path, scenario, [triple] * 3, policy=BUDGET).connect(stop_after_joining)
    with pytest.raises(KeyboardInterrupt):
        app.run()
    settings = tomllib.loads((tmp_path / "site-0/client.toml").read_text("utf-8"))["data"]
    saved = pd.read_parquet(tmp_path / "site-0" / settings["path"])
    assert saved[settings["group_column"]].tolist() == triple[2].tolist()
