"""Ask one topic modeling client as a server would, but with any inputs and in any order."""

from pathlib import Path
from typing import Any

import numpy as np

from clients.client import load_client
from clients.gate import get_gate
from clients.received_inputs import input_hash, receive_input
from clients.step_runner import requested_step, serve_step
from fedkd.data.types.storage import fingerprint
from fedkd.federation.protocol.input_encoding import iter_chunks
from tests.federation.step_requests import StepRequest


def send_words(folder: Path, words: bytes, **changes: Any) -> None:
    """Send a vocabulary, with a newline between its words and an IDF of 1 for each."""
    count = words.count(b"\n") + 1
    values = np.array([*words, *[1] * count], np.float32)
    data = np.array([len(words), count], "<u4").tobytes() + values.tobytes()
    (chunk,) = iter_chunks(data, 2**24)
    fields = {"input": "vocabulary", "input_round": 0, **chunk, **changes}
    receive_input(load_client(folder), fields)


def take(folder: Path, name: str, index: int = 0, **changes: Any) -> Any:
    """Return the reply to a step, without entering it in the ledger."""
    client = load_client(folder)
    step = requested_step(client, {"step": name, "round_number": index})
    get_gate(client).authorize(step, changes)
    hashes = [input_hash(client, slot) for slot in step.inputs.values()]
    request = StepRequest(name, index, fingerprint(client.public_inputs("transfer")), hashes)
    return serve_step(client, request.fields | changes)
