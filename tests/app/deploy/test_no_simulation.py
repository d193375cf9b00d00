"""A deployed client never loads the code of simulated adversaries and faults."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from fedkd.data.types.storage import fingerprint
from fedkd.federation.adversaries import AttackConfig
from fedkd.federation.faults import FaultsConfig
from fedkd.federation.misbehavior import Misbehavior
from fedkd.federation.protocol.release import ARRAYS
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import configure, deploy_reviews

ROOT = Path(__file__).resolve().parents[3]
# Runs the loop of a deployed client's worker process. It prints the replies' records and modules.
WORKER = """
import json, sys
from unittest.mock import Mock
from flwr.app import Message
from fedkd.app.deploy.worker import handle_requests
from fedkd.federation._flower.process_state import set_identity
from fedkd.federation.protocol.messages import request_content

state, run, transfer_id = sys.argv[1:]
set_identity(1, 1)
fields = {"set": "transfer", "start": 0, "stop": 50, "transfer_id": transfer_id}
config = {"run-folder": run}
types = {"": "query.describe", "train": "train.step", "predict_transfer": "train.step"}
requests = [
    (Message(request_content(fields | {"request_id": step, "step": step}), 2, kind), 2, config)
    for step, kind in types.items()
]
pipe = Mock(recv=Mock(side_effect=[*requests, EOFError]))
handle_requests(pipe, state)
replies = [list(call.args[0].content) for call in pipe.send.call_args_list]
print(json.dumps({"replies": replies, "modules": list(sys.modules)}))
"""


@pytest.mark.slow
def test_deployed_client_serves_requests_without_loading_simulation_code(tmp_path):
    client = deploy_reviews(tmp_path / "d")
    configure(client, teacher={"num_features": 64, "epochs": 1})
    job = submit(tmp_path / "d")
    approve(client, job)
    state = client / "state"
    faults = FaultsConfig(rate=1.0, kinds=["corrupt"])
    Misbehavior(faults=faults, attack=AttackConfig(kind="flip")).write(state / job.runs[0])

    arguments = [str(state), job.runs[0], fingerprint(job.public[0].transfer)]
    command = [sys.executable, "-c", WORKER, *arguments]
    process = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True)
    result = json.loads(process.stdout)

    _, training, predictions = result["replies"]
    assert "metrics" in training and ARRAYS in predictions
    assert "fedkd._apps.clients.app" in result["modules"]
    assert not [name for name in result["modules"] if "clients.simulation" in name]
