"""Runs in which nothing but probabilities leaves a client, and the summary of what did."""

from functools import partial
from itertools import combinations

import numpy as np
import pytest

import fedkd
from fedkd._utils.json_lines import read_jsonl
from fedkd.algorithms import Sums
from fedkd.algorithms.anchored import TEACHING, VALIDATION
from fedkd.app.engines.inline import InlineGrid
from fedkd.app.report.leakage import describe_leakage
from fedkd.app.report.opening import learning_curve
from fedkd.app.report.summary import summarize
from fedkd.app.run.task_type import make_plan
from fedkd.errors import ArgumentError, PolicyError, ReleaseError
from fedkd.federation._flower.serde import decode_content
from fedkd.federation.privacy.allow_list import intersect, is_allowed
from fedkd.federation.progress import read_rounds
from fedkd.results.seed_result import read_result
from tests.algorithms.anchored.skewed_federation import (
    DATA,
    FAST,
    anchoring_clients,
    round_accuracies,
    skewed,
    warned,
)
from tests.announcements import announced_steps
from tests.app.deploy import hospitals, jobs
from tests.app.deploy.coordinator import ask
from tests.app.deploy.federation import set_policy
from tests.end_to_end.small import Recorder, run
from tests.errors import assert_refused, codes, raises
from tests.federation.step_requests import STEP, StepRequest
from tests.wire import expand

ROUNDS = ["predictions", "unvalidated_rounds"]
ONLY = {"allow": ROUNDS}
PUBLIC = DATA | {"transfer": {"from": "train", "max_samples": 300, "num_augmented": 0}}
# What clients send does not depend on how well their models learn.
BRIEF = {role: FAST | {"max_steps": 5} for role in ("teacher", "student")}
# A client's name, size and teacher type, the steps that it accepts, and receipts.
PUBLIC_FIELDS = {"client", "num_samples", "teacher", "student_architecture", "steps"}
PUBLIC_FIELDS |= {"label_id", "bytes"}


def other_content(recorder, folder):
    """Name all that clients sent besides probabilities, their classes, and their public facts."""
    others = set()
    num_arrays = 0
    for direction, _, _, data in recorder.messages:
        if direction == "down":
            continue
        content = expand(decode_content(data))
        for record in content.array_records.values():
            for name, array in record.items():
                num_arrays += 1
                values = array.numpy()
                is_distribution = values.ndim == 2 and np.allclose(values.sum(1), 1, atol=0.01)
                if not (is_distribution and len(values) == read_result(folder).num_transfer):
                    others.add(name)
        others.update(*content.metric_records.values())
    assert num_arrays
    others.update(*(entry["metric_names"] for entry in folder.records("ledger")))
    return others - PUBLIC_FIELDS - {"classes"}


@pytest.mark.slow
@pytest.mark.parametrize("data", [DATA, PUBLIC], ids=["schema", "public"])
def test_rounds_send_only_probabilities(tmp_path, data):
    recorder = Recorder()
    folder = run(skewed(tmp_path, data=data, privacy=ONLY, algorithm={"rounds": 4}), tap=recorder)
    assert not other_content(recorder, folder)
    assert len(anchoring_clients(folder)) == 4
    accuracies = round_accuracies(folder)
    assert len(accuracies) == 4 and accuracies[-1] > accuracies[0]

    result = read_result(folder)
    assert result.contents == ["probabilities"]
    reported = read_rounds(folder)
    assert [metrics.round for metrics in reported] == [1, 2, 3, 4]
    assert [str(metrics).split()[1] for metrics in reported] == ["1/4", "2/4", "3/4", "4/4"]
    assert list(learning_curve([result], summarize([result])).rounds) == [1, 2, 3, 4]
    assert result.calibration["cross-entropy"]["temperature_source"] == "none"
    notes = codes(describe_leakage([result]))
    assert "probabilities_leak" in notes
    assert ("schema_from_private_rows" in notes) == (data is DATA)


@pytest.mark.slow
@pytest.mark.usefixtures("small_clusters")
def test_check_forecasts_the_anchored_teachers_that_the_ledger_counts(tmp_path):
    scenario = skewed(tmp_path, data=PUBLIC, privacy=ONLY, algorithm={"rounds": 3}, **BRIEF)
    plan = make_plan(scenario)
    ledger = read_jsonl(run(scenario).client(0) / "ledger.jsonl")
    sent = [entry for entry in ledger if entry["row_range"]]
    assert announced_steps(plan)["anchored_teacher"].details["count"] == len(sent) - 1 == 2
    num_bytes = sum(entry["wire_bytes"] for entry in sent)
    assert plan.clients[0].sent_bytes == pytest.approx(num_bytes, rel=0.1)


@pytest.mark.slow
@pytest.mark.usefixtures("small_clusters")
def test_default_run_sends_more(tmp_path):
    recorder = Recorder()
    folder = run(skewed(tmp_path, **BRIEF), tap=recorder)
    assert other_content(recorder, folder)
    assert read_result(folder).contents == ["probabilities", "statistics"]


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize("extra", [[], ["instance_weights"]])
@pytest.mark.usefixtures("small_clusters")
def test_summary_counts_instance_weights_as_statistics(tmp_path, secure, extra):
    privacy = {"allow": [*ROUNDS, *extra], "secure_aggregation": secure}
    privacy["override"] = [{"clients": [0], "min_train_samples": 2}]
    folder = run(skewed(tmp_path, data=PUBLIC, privacy=privacy, **BRIEF))
    assert len(anchoring_clients(folder)) == 4
    assert read_result(folder).contents == ["probabilities", *["statistics"] * len(extra)]


@pytest.mark.slow
@pytest.mark.usefixtures("small_clusters")
def test_summary_names_embeddings(tmp_path):
    folder = run(
        skewed(
            tmp_path,
            data=PUBLIC,
            method=[{"name": "embedding-distillation"}],
            algorithm={"name": "one-shot"},
            **BRIEF,
        )
    )
    assert "embeddings" in read_result(folder).contents


def test_sums_cannot_pass_for_probabilities():
    with raises(ArgumentError, key="content"):
        Sums({"weights": (3,)}, max_norm=1, content="probabilities")


@pytest.mark.whole_run
def test_deployed_clients_send_only_probabilities_and_keep_their_consent(tmp_path, monkeypatch):
    recorder = Recorder()
    monkeypatch.setattr(jobs, "InlineGrid", partial(InlineGrid, on_message=recorder))
    root = hospitals.deploy(tmp_path, size=40)
    policies = {
        "a": ROUNDS,
        "b": ["defaults", "exact_statistics", "anchored_rounds", "validation"],
        "c": ["predictions"],
        "d": ["defaults", "anchored_rounds"],  # This has always meant one round.
    }
    for name, entries in policies.items():
        set_policy(root / "clients" / name, f"allow = {entries}\n")
    job = jobs.submit(root, f"privacy.allow={ROUNDS}", "algorithm.rounds=3")
    folder = jobs.run_job(root, job)
    assert not other_content(recorder, folder)
    assert anchoring_clients(folder) == {"a", "b"} and warned(folder, "rounds_declined")

    def request(client, step):
        return ask(root / "clients" / client, job.runs[0], STEP, **StepRequest(step, 1).fields)

    assert_refused(request("d", TEACHING), PolicyError, key="allow.unvalidated_rounds")
    assert_refused(request("b", VALIDATION), ReleaseError, key="step")


def test_no_earlier_list_gains_rounds():
    old = ["defaults", "anchored_rounds", "validation", "-anchored_rounds", "-validation"]
    for entries in (c for size in range(6) for c in combinations(old, size)):
        had_rounds = set(entries) - {"defaults"} == {"anchored_rounds", "validation"}
        for job in (ROUNDS, ["defaults", "-validation", "unvalidated_rounds"]):
            merged = intersect(entries, tuple(job))
            assert is_allowed(merged, "unvalidated_rounds", deployed=True) == had_rounds


@pytest.mark.parametrize(
    ("changes", "missing"),
    [
        ({"data.transfer": None}, "exact_statistics"),
        ({"method": "lelp", "teacher.hidden_size": 64}, "embeddings"),
        ({"method.0.weights": "bias"}, "bias"),
        (
            {
                "method.0.weights": "bias",
                "privacy.secure_aggregation": True,
                "algorithm": {"name": "one-shot", "rounds": None},
            },
            "bias",
        ),
        (
            {"privacy.allow": ["predictions"], "privacy.override": [{"clients": [0], **ONLY}]},
            ROUNDS[1],
        ),
        ({"aggregation.instance_weights": "open-set"}, "instance_weights"),
        ({"clients.evaluate_student": True}, "student_evaluation"),
        ({"algorithm.name": "consensus"}, "codistillation"),
        ({"privacy.allow": ["predictions"]}, "unvalidated_rounds"),
        ({"privacy.allow": ["unvalidated_rounds"]}, "predictions"),
        ({"privacy.allow": ["predictions", "anchored_rounds"], "algorithm": None}, ROUNDS[1]),
    ],
)
def test_check_names_the_missing_release(changes, missing):
    with pytest.raises(PolicyError) as caught:
        fedkd.plan("generated-emotions", {"teacher.override": None} | changes)
    assert caught.value.value == missing or caught.value.key.endswith(f".{missing}")
