"""How a run begins: clients tell who they are, and take the public texts in blocks."""

from __future__ import annotations

import json

import pytest

from fedkd._utils.files import write_json
from fedkd.errors import QuorumError, ReleaseError
from fedkd.protocol.messages import description_content, metrics_content
from fedkd.run_directory import RunDirectory
from server.classification.protocol import parse_local_metrics
from server.protocol import cap_sample_counts, discover_clients, send_public_texts
from server.store import PublicSet
from tests.server.clients import CLIENTS, dispatcher, reasons

HONEST = {"client": "x", "num_samples": 3, "label_id": "l", "teacher": "bow"}


def test_clients_are_known_by_the_names_they_tell(tmp_path):
    asker = dispatcher(
        tmp_path,
        lambda client, fields: description_content({**HONEST, "client": f"{client}-city"}),
    )
    nodes = list(asker.nodes.values())
    names = [f"{client}-city" for client in "cab"]
    assert discover_clients(asker, names, 3, "l") == {"a-city": 3, "b-city": 3, "c-city": 3}
    assert [asker.nodes[f"{client}-city"] for client in "abc"] == nodes


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"client": "d"}, "be one of ['c']"),
        ({"client": "b"}, "be one of ['c']"),
        ({"num_samples": -1}, "whole number"),
        ({"num_samples": "3"}, "whole number"),
        ({"num_samples": 10**15}, "whole number"),
        ({"label_id": "other"}, "label_id"),
    ],
)
def test_a_client_that_describes_itself_badly_is_left_out(change, reason, tmp_path):
    def reply(client, fields):
        return description_content({**HONEST, "client": client} | (change if client == "c" else {}))

    asker = dispatcher(tmp_path, reply, retries=0)
    assert discover_clients(asker, CLIENTS, 2, "l") == {"a": 3, "b": 3}
    assert len(reasons(asker)) == 1 and reason in reasons(asker)[0]
    with pytest.raises(QuorumError, match="describe"):
        discover_clients(dispatcher(tmp_path, reply, retries=0), CLIENTS, 3, "l")


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"accuracy": 7.0}, "lie in 0..1"),
        ({"nll": -1.0}, "lie in 0..27.631"),
        ({"num_samples": 1e300}, "lie in 0.."),
        ({"size": 3}, "be num_samples, accuracy"),
        ({"accuracy": None}, "be num_samples, accuracy"),
        ({"personal_accuracy": 1.0}, "personal_ece"),
    ],
)
def test_only_measures_are_taken_for_measures(change, reason):
    """The report reads them by name."""
    figures = {"num_samples": 3, "accuracy": 1.0, "macro_f1": 1.0, "nll": 27.631, "ece": 0.0}
    personal = {f"personal_{name}": 0.5 for name in figures if name != "num_samples"}
    for honest in ({"num_samples": 0}, figures, figures | personal):
        assert parse_local_metrics(metrics_content(honest)) == honest
    wrong = {name: value for name, value in (figures | change).items() if value is not None}
    with pytest.raises(ReleaseError, match=reason):
        parse_local_metrics(metrics_content(wrong))


def test_public_texts_go_out_whole_to_those_that_take_them(tmp_path):
    received: dict[str, list[str]] = {"a": [], "b": [], "c": []}

    def reply(client, fields):
        if client == "b" and fields["start"] == 2:
            raise RuntimeError
        received[client] += json.loads(fields["texts"])
        return metrics_content({"num_samples": len(received[client])})

    texts = ["one", "two", "drei", "vier", "fünf"]
    asker = dispatcher(tmp_path, reply, retries=0)
    assert send_public_texts(asker, PublicSet("transfer", texts, 2), ["a", "b", "c"]) == ["a", "c"]
    assert received == {"a": texts, "b": texts[:2], "c": texts}


def test_a_client_counts_for_the_rows_agreed_on_at_most(tmp_path):
    folder, claims = RunDirectory(tmp_path), {"a": 10**12, "b": 400, "c": 900}
    assert cap_sample_counts(folder, claims) == claims, "a simulation has agreed on nothing"
    write_json(
        folder.deployment,
        {"clients": {"a": {"num_samples": 500}, "b": {"num_samples": 500}, "c": {}}},
    )
    assert cap_sample_counts(folder, claims) == {"a": 500, "b": 400, "c": 900}
    (warning,) = folder.warnings()
    assert warning.startswith("a claims 1,000,000,000,000 private rows and counts for the 500")
