"""The ClientApp of a simulation: the honest one, plus the scenario's adversaries and faults.

It also logs the gradient steps of each request, which a deployed client keeps to itself.
"""

from pathlib import Path

from flwr.app import ConfigRecord, Context, Message
from flwr.clientapp import ClientApp

from fedkd._utils.gradient_steps import log_steps
from fedkd.errors import FedkdError
from fedkd.federation.misbehavior import read_misbehavior
from fedkd.federation.protocol.messages import REQUEST, ROUND, read_refusal
from fedkd.federation.requests import STEP

from ..app import app as honest_app
from ..app import client_folder
from .adversary import poisoned_step
from .faults import ClientCrashError, inject_fault, sample_fault


class SimulatedClientApp(ClientApp):
    """Passes each request to the honest ClientApp, unless the scenario makes the client misbehave.

    An adversary replaces the handlers that release its teacher's outputs. Faults act outside the
    client, like a bad network, so its state and ledger stay intact.
    """

    def __call__(self, message: Message, context: Context) -> Message:
        """Return the client's reply, or raise :class:`ClientCrashError` to send none."""
        try:
            folder = client_folder(context)
        except FedkdError:  # The honest app meets the same error and turns it into a refusal.
            return honest_app(message, context)
        if message.metadata.message_type != STEP:
            return self._reply(message, context, folder)
        fields = message.content.config_records.get(REQUEST, ConfigRecord())  # not yet validated
        work = f"{fields.get('step')!s}/{fields.get(ROUND, 0)!s}/{folder.name}"
        with log_steps(folder.parents[1], "clients", work):
            return self._reply(message, context, folder)

    def _reply(self, message: Message, context: Context, folder: Path) -> Message:
        misbehavior = read_misbehavior(folder)
        if misbehavior is None:
            return honest_app(message, context)

        fault = sample_fault(misbehavior.faults, folder, message)
        if fault == "crash-before":
            raise ClientCrashError(fault)
        message_type = message.metadata.message_type
        if misbehavior.attack is not None and message_type == STEP:
            reply = poisoned_step(message, context)
        else:
            reply = honest_app(message, context)
        if fault is not None and read_refusal(reply.content) is None:
            reply.content = inject_fault(fault, reply.content, folder)
        return reply


app = SimulatedClientApp()
