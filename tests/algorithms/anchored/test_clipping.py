"""Clipping keeps one client from ruining anchored rounds, and says whom it has clipped."""

import weakref
from dataclasses import replace

import numpy as np
import pytest

from fedkd._utils.spool import LazySequence
from fedkd.algorithms import Facts, softmax
from fedkd.algorithms.anchored import TEACHING, AnchoredRounds
from fedkd.app.report.page import write_report
from fedkd.app.run.task_type import make_plan
from fedkd.errors import Notice
from fedkd.federation.progress import read_rounds
from fedkd.federation.server_view import Part
from fedkd.results.seed_result import read_result
from tests.algorithms.anchored.skewed_federation import DATA, SECURE, accuracy, skewed
from tests.end_to_end.small import run
from tests.errors import codes, events
from tests.memory_federation import MemoryClient, MemoryFederation, as_sent

ONLY = {"allow": ["predictions", "unvalidated_rounds"]}
UNIFORM = np.full((20, 2), 0.5)
DIRECTION = np.array([1.0, -1.0]) / 2**0.5  # of norm 1


def client(change: float, size: int = 100, silent_in=()) -> MemoryClient:
    """A client that changes every query by this signed norm, in each round."""

    def teach(index, student):
        if index in silent_in:
            return None
        return {"probs": as_sent(softmax(student.logits, 2)) + change * DIRECTION}

    return MemoryClient(size, probs=UNIFORM, replies={TEACHING: teach})


def federation_of(folder, clients, **settings) -> MemoryFederation:
    algorithm = AnchoredRounds(**{"rounds": 2} | settings)
    return MemoryFederation(algorithm, clients, Facts(2, 20, skips_validation=True), folder)


def clipped(federation) -> list[dict[str, float]]:
    """Run the rounds, and return the factors of each anchored one."""
    federation.run()
    return [dict(entry.clipped) for entry in federation.students.result.history[1:]]


def named(federation) -> list[list[str]]:
    notices = (event for event in federation.events if isinstance(event, Notice))
    return [notice.details["clients"] for notice in notices if notice.code == "clipped_clients"]


def test_change_per_share_is_clipped_to_one_and_a_half_times_the_median(tmp_path):
    # Divided by the shares 0.6, 0.3 and 0.1, the norms are 0.1, 0.2 and 3.
    clients = {"a": client(0.06, 600), "b": client(0.06, 300), "liar": client(-0.3, 100)}
    federation = federation_of(tmp_path, clients)
    assert clipped(federation) == [{"liar": pytest.approx(0.1)}]
    student = softmax(federation.students.result.history[1].student.logits, 2)
    np.testing.assert_allclose(student, UNIFORM + (0.12 - 0.03) / 2 * DIRECTION, atol=1e-5)
    assert named(federation) == [["liar"]]


def test_mild_clipping_is_recorded_without_a_warning(tmp_path):
    federation = federation_of(tmp_path, {"a": client(0.1), "b": client(0.1), "c": client(0.2)})
    assert clipped(federation) == [{"c": pytest.approx(0.75)}]
    assert not named(federation)


def test_overstated_size_does_not_buy_the_median(tmp_path):
    clients = {"a": client(0.02), "b": client(0.02), "liar": client(-0.6, size=300)}
    assert clipped(federation_of(tmp_path, clients)) == [{"liar": pytest.approx(0.15)}]


def test_client_that_declines_the_rounds_has_its_pull_clipped(tmp_path):
    liar = MemoryClient(100, probs=np.tile([0.0, 1.0], (20, 1)), declines=[TEACHING])
    federation = federation_of(tmp_path, {"a": client(0.05), "b": client(0.05), "liar": liar})
    (factors,) = clipped(federation)
    before, after = (softmax(r.student.logits, 2) for r in federation.students.result.history)
    assert list(factors) == ["liar"]
    # The teachers' norms are 0.05 / 0.5, so a third of the data may pull by 0.15 / 3.
    np.testing.assert_allclose(after, before + (0.1 - 0.05) / 2 * DIRECTION, atol=1e-4)


def test_client_that_replies_alone_is_clipped_against_the_others_earlier_changes(tmp_path):
    clients = {name: client(0.04, silent_in=[2]) for name in "ab"}
    clients["liar"] = client(-0.36, silent_in=[1])
    first, second = clipped(federation_of(tmp_path, clients, rounds=3))
    assert (first, second) == ({}, {"liar": pytest.approx(1.5 * 0.04 / 0.36)})


def test_liar_is_clipped_in_every_round_that_samples_it_with_one_other_client(tmp_path):
    clients = {name: client(0.02) for name in "abc"} | {"liar": client(-0.3)}
    federation = federation_of(tmp_path, clients, rounds=7, clients_per_round=2)
    factors = clipped(federation)
    is_sampled = ["liar" in federation.totals[TEACHING, index].clients for index in range(1, 7)]
    assert any(is_sampled)
    assert factors == [{"liar": pytest.approx(0.1)} if sampled else {} for sampled in is_sampled]


@pytest.mark.parametrize(("change", "expected"), [(0.0, {}), (0.01, {}), (0.5, {"c": 1 / 30})])
def test_median_of_zero_neither_silences_a_client_nor_frees_it(tmp_path, change, expected):
    federation = federation_of(tmp_path, {"a": client(0), "b": client(0), "c": client(change)})
    assert clipped(federation) == [pytest.approx(expected)]
    assert np.isfinite(federation.students.result.soft_labels).all()


def test_two_clients_are_not_clipped(tmp_path):
    assert clipped(federation_of(tmp_path, {"a": client(0.01), "b": client(0.5)})) == [{}]


def test_replies_are_not_kept_in_memory_together(tmp_path, monkeypatch):
    federation = federation_of(tmp_path, {f"c{index}": client(0.01 * index) for index in range(12)})
    take = federation.sum
    replies = []

    def read(part):
        assert sum(reply() is not None for reply in replies) <= 2  # A loop holds its last item.
        probs = part.arrays["probs"].copy()
        replies.append(weakref.ref(probs))
        return Part(part.clients, {"probs": probs})

    def from_disk(*arguments):
        total = take(*arguments)
        return replace(total, parts=LazySequence(read, total.parts))

    monkeypatch.setattr(federation, "sum", from_disk)
    assert clipped(federation) != [{}]
    assert len(replies) == 2 * 12


@pytest.mark.slow
def test_liar_ruins_only_masked_rounds_and_is_named_in_the_others(tmp_path):
    tables = {
        "data": DATA | {"transfer": {"from": "train", "max_samples": 300, "num_augmented": 0}},
        "clients": {"count": 5, "partition": {"by": "iid"}},
        "algorithm": {"rounds": 4},
        "adversary": [{"kind": "least-likely", "clients": [1]}],
    }
    plain = run(skewed(tmp_path, privacy=ONLY, **tables))
    masked = run(skewed(tmp_path, privacy=ONLY | SECURE, **tables))
    assert accuracy(plain) > accuracy(masked) + 0.1
    assert all("client-1" in record["clipped"] for record in read_result(plain).rounds[1:])
    assert not any(record["clipped"] for record in read_result(masked).rounds)
    assert [event["clients"] for event in events(plain, code="clipped_clients")] == [["client-1"]]
    shown = f"client-1 to {read_result(plain).rounds[-1]['clipped']['client-1']:.0%}"
    assert shown not in str(read_rounds(plain)[-1])
    assert shown in write_report(plain.root.parent).read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("small_clusters")
@pytest.mark.parametrize(
    ("tables", "warns"),
    [
        ({}, False),
        ({"clients": {"count": 2}}, True),
        ({"privacy": ONLY | SECURE}, True),
        ({"algorithm": {"rounds": 2, "clients_per_round": 2}}, True),
        ({"clients": {"count": 2}, "privacy": {}}, False),
    ],
    ids=str,
)
def test_check_warns_of_rounds_with_neither_validation_nor_clipping(tmp_path, tables, warns):
    plan = make_plan(skewed(tmp_path, **{"privacy": ONLY} | tables))
    assert ("unprotected_rounds" in codes(plan.warnings)) == warns
