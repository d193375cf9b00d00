"""An in-process grid of nodes for the distillation strategy."""

from __future__ import annotations

from flwr.clientapp import ClientApp

from fedkd.app.engines.inline import InlineGrid


def make_grid(clients, edit=list, queries=(), statistics=()):
    """Return a grid with one node per handler, whose lists of replies pass through ``edit``."""
    app = ClientApp()
    app.train()(lambda message, context: clients[context.node_config["partition-id"]](message))
    app.query()(lambda message, context: queries[context.node_config["partition-id"]](message))
    app.query("statistics")(
        lambda message, context: statistics[context.node_config["partition-id"]](message)
    )
    grid = InlineGrid(app, len(clients), {})
    send = grid.send_and_receive
    grid.send_and_receive = lambda messages, timeout: edit(list(send(messages))) if messages else []
    return grid
