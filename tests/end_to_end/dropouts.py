"""Clients that drop out in the middle of a protocol."""

from clients.app import app as client_app
from clients.simulation.faults import ClientCrashError
from tests.federation.step_requests import request_stage


class DropoutClients:
    """A ClientApp whose clients crash after a set number of replies per (client, step or type)."""

    def __init__(self, reply_limits: dict[tuple[int, str], int]):
        self.reply_limits, self.seen = reply_limits, {}

    def __call__(self, message, context):
        key = (int(context.node_config["partition-id"]), request_stage(message)[0])
        self.seen[key] = self.seen.get(key, 0) + 1
        if self.seen[key] > self.reply_limits.get(key, 10**9):
            raise ClientCrashError
        return client_app(message, context)
