"""What all releases of a client promise together, wherever that is said."""

from __future__ import annotations

import pytest

from fedkd._utils.files import append_jsonl, write_json
from fedkd.privacy.guarantee import Guarantee, compose_guarantee, weakest_guarantee
from fedkd.report.results import load_results
from fedkd.sweep.privacy import privacy_utility


def release(unit, epsilon, *, pld=None, mechanism="gaussian", delta=1e-5, client="a"):
    account = {"unit": unit, "delta": delta, "epsilon_rdp": epsilon, "epsilon_pld": pld}
    entry = {"client": client, "kind": "probabilities", "row_range": [0, 9], "metric_names": []}
    return entry | {"mechanism": mechanism} | account


def figures(kind, *names):
    entry = {"client": "a", "kind": kind, "row_range": None, "metric_names": list(names)}
    return entry | {"mechanism": "none", "unit": None, "epsilon_rdp": None}


NOTHING, NONE = Guarantee("client", 0.0, 0.0, 0.0), Guarantee()
CASES = {
    "nothing but the number of rows": ([figures("describe", "num_samples")], NOTHING),
    "one unit": (
        [release("client", 1.0, pld=0.9), release("client", 2.0, pld=1.5)],
        Guarantee("client", 1e-5, 2.0, 1.5),
    ),
    "mixed units": (
        [release("client", 4.73), release("record", 5.625)],
        Guarantee("record", 1e-5, 5.625, None),
    ),
    "mixed units the other way round": (
        [release("record", 3.0), release("client", 5.625)],
        Guarantee("record", 1e-5, 5.625, None),
    ),
    "an earlier run without a mechanism": ([release(None, None), release("record", 3.0)], NONE),
    "a later run without a mechanism": ([release("record", 3.0), release(None, None)], NONE),
    "averages over private rows": ([release("record", 3.0), figures("evaluate", "nll")], NONE),
    "epochs": ([figures("train", "num_samples", "epochs"), release("record", 3.0)], NONE),
    "the loss of a topic model that began with a digest": (
        [release("document", 0.5), figures("codistill", "num_samples", "reconstruction")],
        NONE,
    ),
    "a private training": (
        [
            figures("train", "num_samples"),
            release("record", 3.0),
            figures("codistill", "num_samples"),
            figures("codistill", "refused"),
            figures("send_student", "bytes"),
        ],
        Guarantee("record", 1e-5, 3.0, None),
    ),
    "words, which are totalled alone": (
        [
            release("record", 3.0, pld=2.5),
            release("document", 0.5, pld=0.5, mechanism="laplace-threshold", delta=1e-6),
        ],
        Guarantee("document", 1.1e-5, 3.5, 3.0),
    ),
    "a unit that nobody knows": ([release("village", 3.0)], NONE),
}


@pytest.mark.parametrize("name", CASES)
def test_a_total_is_for_those_whom_every_release_protects(name):
    entries, guarantee = CASES[name]
    found = compose_guarantee(entries)
    assert found == compose_guarantee(entries[::-1])
    assert found.unit == guarantee.unit
    for key in ("delta", "epsilon_rdp", "epsilon_pld"):
        assert getattr(found, key) == pytest.approx(getattr(guarantee, key)), key


def test_another_budget_begins_with_what_it_takes_over():
    def begin(*units):
        return figures("budget") | {"opening_totals": {"units": list(units), "events": []}}

    before, after = release(None, None), release("record", 3.0)
    assert compose_guarantee([before, begin(), after]) == Guarantee("record", 1e-5, 3.0, None)
    assert compose_guarantee([before, begin("unprotected"), after]) == NONE
    assert compose_guarantee([release("client", 2.0), begin("client")]).epsilon_rdp == 2.0


def test_what_holds_for_all_clients_is_the_weakest():
    client, record = Guarantee("client", 1e-5, 9.0, 8.0), Guarantee("record", 1e-6, 3.0, 2.0)
    assert weakest_guarantee([client, record]) == Guarantee("record", 1e-5, 9.0, 8.0)
    assert weakest_guarantee([client, record, NONE]) == NONE


def test_one_unprotected_client_voids_the_guarantee_of_a_sweep_point(tmp_path):
    for seed in range(2):
        folder = tmp_path / "x" / str(seed)
        write_json(folder / "result.json", {"seed": seed, "methods": {"knot": {}}})
        (folder / "DONE").touch()
        append_jsonl(folder / "ledger.jsonl", release("record", 3.0))
    point = privacy_utility(load_results(tmp_path))
    assert point.unit == "record" and point.metrics["epsilon_rdp"].mean == 3.0
    assert point.cells()[3:5] == ["3", "–"], "the other accountant was too dear"
    append_jsonl(folder / "ledger.jsonl", release(None, None, client="b"))
    point = privacy_utility(load_results(tmp_path))
    assert point.unit is None and point.metrics["epsilon_rdp"] is None
    assert point.cells()[3:5] == ["none", "none"]
