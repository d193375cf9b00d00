"""Tests for composing ledger entries into an overall differential privacy guarantee."""

import pytest

from fedkd._utils.files import write_json
from fedkd._utils.json_lines import append_jsonl
from fedkd.app.sweep.privacy import trial_privacy
from fedkd.federation.privacy.guarantee import Guarantee, compose_guarantee, weakest_guarantee
from fedkd.federation.privacy.upgrade import upgrade_entry
from fedkd.results.seed_result import load_results


def release(unit, epsilon, *, mechanism="gaussian", delta=1e-5, client="a"):
    cost = {"unit": unit, "delta": delta, "epsilon_spent": epsilon}
    entry = {"client": client, "kind": "probabilities", "row_range": [0, 9], "metric_names": []}
    return entry | {"mechanism": mechanism} | cost


def metrics(kind, *names):
    entry = {"client": "a", "kind": kind, "row_range": None, "metric_names": list(names)}
    return entry | {"mechanism": "none", "unit": None, "epsilon_spent": None}


ZERO_COST, NO_GUARANTEE = Guarantee("client", 0.0, 0.0), Guarantee()
CASES = {
    "sample count only": ([metrics("describe", "num_samples")], ZERO_COST),
    "one unit": (
        [release("client", 1.0), release("client", 2.0)],
        Guarantee("client", 1e-5, 2.0),
    ),
    "mixed units": (
        [release("person", 4.73), release("record", 5.625)],
        Guarantee("record", 1e-5, 5.625),
    ),
    "mixed units reversed": (
        [release("record", 3.0), release("person", 5.625)],
        Guarantee("record", 1e-5, 5.625),
    ),
    "client-level with another unit": (
        [release("client", 4.73), release("record", 5.625)],
        NO_GUARANTEE,
    ),
    "an earlier run without a mechanism": (
        [release(None, None), release("record", 3.0)],
        NO_GUARANTEE,
    ),
    "a later run without a mechanism": (
        [release("record", 3.0), release(None, None)],
        NO_GUARANTEE,
    ),
    "exact evaluation metrics": (
        [release("record", 3.0), metrics("evaluate", "nll")],
        NO_GUARANTEE,
    ),
    "epochs": ([metrics("train", "num_samples", "epochs"), release("record", 3.0)], NO_GUARANTEE),
    "exact co-distillation loss": (
        [release("document", 0.5), metrics("codistill", "num_samples", "reconstruction")],
        NO_GUARANTEE,
    ),
    "dp-sgd": (
        [
            metrics("train", "num_samples"),
            release("record", 3.0),
            metrics("codistill", "num_samples"),
            upgrade_entry(metrics("codistill", "refused")),
            metrics("send_student", "bytes"),
        ],
        Guarantee("record", 1e-5, 3.0),
    ),
    "separately accounted vocabulary": (
        [
            release("record", 3.0),
            release("document", 0.5, mechanism="laplace-threshold", delta=1e-6),
        ],
        Guarantee("document", 1.1e-5, 3.5),
    ),
    "unknown unit": ([release("village", 3.0)], NO_GUARANTEE),
}


@pytest.mark.parametrize("name", CASES)
def test_composed_guarantee_has_weakest_privacy_unit_and_total_epsilon(name):
    entries, guarantee = CASES[name]
    composed = compose_guarantee(entries)
    assert composed == compose_guarantee(entries[::-1])
    assert composed.unit == guarantee.unit
    for key in ("delta", "epsilon"):
        assert getattr(composed, key) == pytest.approx(getattr(guarantee, key)), key


def test_guarantee_after_budget_reset_includes_only_carried_over_usage():
    def new_budget(*units):
        return metrics("budget") | {"opening_totals": {"units": list(units), "events": []}}

    before, after = release(None, None), release("record", 3.0)
    assert compose_guarantee([before, new_budget(), after]) == Guarantee("record", 1e-5, 3.0)
    assert compose_guarantee([before, new_budget("unprotected"), after]) == NO_GUARANTEE
    assert compose_guarantee([release("client", 2.0), new_budget("client")]).epsilon == 2.0


def test_weakest_guarantee_takes_weakest_unit_and_largest_epsilon():
    client, record = Guarantee("client", 1e-5, 9.0), Guarantee("record", 1e-6, 3.0)
    assert weakest_guarantee([client, record]) == Guarantee("record", 1e-5, 9.0)
    assert weakest_guarantee([client, record, NO_GUARANTEE]) == NO_GUARANTEE


def test_one_client_without_dp_voids_the_privacy_guarantee_of_a_sweep_trial(tmp_path):
    for seed in range(2):
        run_dir = tmp_path / "x" / str(seed)
        write_json(run_dir / "result.json", {"seed": seed, "methods": {"knot": {}}})
        (run_dir / "DONE").touch()
        append_jsonl(run_dir / "ledger.jsonl", release("record", 3.0))
    assert trial_privacy(load_results(tmp_path)).guarantee == Guarantee("record", 1e-5, 3.0)
    append_jsonl(run_dir / "ledger.jsonl", release(None, None, client="b"))
    assert trial_privacy(load_results(tmp_path)).guarantee == NO_GUARANTEE
