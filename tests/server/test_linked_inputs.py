"""A simulation's clients link large inputs, which changes nothing that the run records."""

import pytest

from fedkd._utils import shared_weights
from fedkd.federation.protocol.messages import parse_request
from fedkd.models.serialization import WEIGHTS_FILE
from tests.cache.tiny import VALIDATED_SIZE, outcome, tiny, write_data
from tests.end_to_end.small import run


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm", [{"name": "anchored", "rounds": 2}, {"name": "consensus", "rounds": 2}]
)
def test_linking_keeps_the_results_the_ledger_and_the_traffic(algorithm, tmp_path, monkeypatch):
    monkeypatch.setattr("fedkd.federation.protocol.input_encoding.MAX_CHUNK_BYTES", 2048)
    changes = {"algorithm": algorithm, "clients.count": 2, "clients.evaluate_student": True}

    def simulate(name):
        def note(direction, message, _):
            if direction == "down":
                carried.append(len(parse_request(message.content).get("block", b"")))

        carried = []
        (folder := tmp_path / name).mkdir()
        write_data(folder / "data.csv", size=VALIDATED_SIZE)
        return run(tiny(folder, changes, public=True), tap=note), sum(carried)

    copied, num_copied = simulate("copied")
    monkeypatch.setattr(shared_weights, "MIN_SHARED_BYTES", 0)
    linked, num_linked = simulate("linked")

    assert num_linked == 0 < num_copied
    for key in ("methods", "client_evaluation", "ledger"):
        assert outcome(linked)[key] == outcome(copied)[key]
    downloads = [
        [record for record in folder.records("wire") if record.get("kind") == "train.send"]
        for folder in (linked, copied)
    ]
    assert downloads[0] == downloads[1]
    received = linked.client(1) / "student" / WEIGHTS_FILE
    assert received.samefile(linked.student("cross-entropy") / WEIGHTS_FILE)
    assert not list(linked.root.glob(".*.offered"))
