"""End-to-end tests of quantized prediction encodings."""

from pathlib import Path

import numpy as np
import pytest

from fedkd._utils.files import read_json
from fedkd.federation.protocol.encoding import Encoding, describe_encoding
from tests.algorithms.anchored.skewed_federation import step_dir
from tests.end_to_end.small import run, small


def upload_sizes(folder) -> list[int]:
    return [e["wire_bytes"] for e in folder.records("ledger") if e["kind"] == "probabilities"]


@pytest.mark.parametrize(("encoding", "names"), [("uint8", None), ("top-k", ("label", "code"))])
@pytest.mark.slow
def test_quantized_encoding_reduces_traffic_and_preserves_accuracy(
    encoding: Encoding, names: tuple[str, ...] | None, completed_run, tmp_path: Path
) -> None:
    top_k = {"top_k": 3} if encoding == "top-k" else {}
    folder = run(small(tmp_path, release={"encoding": encoding, **top_k}))
    for client in read_json(folder.result)["clients"]:
        stored = np.load(step_dir(folder, 1) / "predictions" / client / "probs.npy").dtype
        assert stored.names == names and (names or stored == np.uint8)
    released = [e["processing"] for e in folder.records("ledger") if e["kind"] == "probabilities"]
    described = describe_encoding("none", encoding, 3, 7)
    assert released and all(described in processing for processing in released)
    baseline, quantized = read_json(completed_run.result), read_json(folder.result)
    assert max(upload_sizes(folder)) < min(upload_sizes(completed_run))
    for method, scores in baseline["methods"].items():
        accuracy = quantized["methods"][method]["accuracy"]
        assert accuracy > scores["accuracy"] - 0.05  # By chance, it may also get further rounds.
