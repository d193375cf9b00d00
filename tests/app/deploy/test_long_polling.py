"""The long-polling middleware of the SuperLink."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from fedkd.app.deploy.access import NODE_KEY, LongPolling

PULL_PATH, PUSH_PATH = "/v1/fleet/pull-messages", "/v1/runtime/push-messages"


class MessageQueue:
    """An ASGI message queue that returns one message per pull and counts the pulls."""

    def __init__(self) -> None:
        self.waiting: list[bytes] = []
        self.num_pulls = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        body = await Request(scope, receive).body()
        if scope["path"] == PUSH_PATH:
            self.waiting.append(body)
            response = Response()
        else:
            self.num_pulls += 1
            assert body == b"any?"
            if b"impostor" in dict(scope["headers"])[b"prefer"]:
                response = Response("who?", 401)
            else:
                response = Response(self.waiting.pop(0) if self.waiting else b"")
        await response(scope, receive, send)


@asynccontextmanager
async def connect(queue: MessageQueue) -> AsyncIterator[httpx.AsyncClient]:
    transport = httpx.ASGITransport(LongPolling(queue))
    async with httpx.AsyncClient(transport=transport, base_url="https://server") as client:
        yield client


async def pull(client: httpx.AsyncClient, wait: str = "wait=60", name: str = "food") -> bytes:
    headers = {NODE_KEY: name, "prefer": wait}
    return (await client.post(PULL_PATH, headers=headers, content=b"any?")).content


async def drain_event_loop() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


@pytest.mark.slow
def test_pull_blocks_until_a_message_is_pushed() -> None:
    async def exchange() -> None:
        queue = MessageQueue()
        async with connect(queue) as client:
            assert await pull(client) == b""  # The first pull checks for earlier messages.
            pending = asyncio.create_task(pull(client))
            await drain_event_loop()
            assert not pending.done() and queue.num_pulls == 1
            await client.post(PUSH_PATH, content=b"one")
            await client.post(PUSH_PATH, content=b"two")
            assert [await pending, await pull(client)] == [b"one", b"two"]
            assert queue.num_pulls == 3

    asyncio.run(exchange())


@pytest.mark.slow
def test_node_polling_an_empty_message_queue_does_not_block_another() -> None:
    async def exchange() -> None:
        queue = MessageQueue()
        async with connect(queue) as client:
            await client.post(PUSH_PATH, content=b"one")
            assert await pull(client, name="food") == b"one"
            assert await pull(client, name="food") == b""
            await client.post(PUSH_PATH, content=b"two")
            assert await pull(client, name="work") == b"two"

    asyncio.run(exchange())


def test_unauthenticated_pull_does_not_delay_the_impersonated_node() -> None:
    async def exchange() -> None:
        queue = MessageQueue()
        async with connect(queue) as client:
            assert await pull(client) == b""
            await client.post(PUSH_PATH, content=b"one")
            assert await pull(client, wait="impostor") == b"who?"
            async with asyncio.timeout(0.5):
                assert await pull(client) == b"one"

    asyncio.run(exchange())


def test_long_poll_without_valid_prefer_wait_header_returns_immediately() -> None:
    async def exchange() -> None:
        queue = MessageQueue()
        async with connect(queue) as client:
            for wait in ("", "wait=0", "wait=-1", "wait=1000", "respond-async"):
                assert [await pull(client, wait), await pull(client, wait)] == [b"", b""]
        assert queue.num_pulls == 10

    asyncio.run(exchange())


def test_long_poll_does_not_fetch_messages_after_client_disconnects() -> None:
    async def exchange() -> None:
        queue = MessageQueue()
        polling = LongPolling(queue)
        headers = [(NODE_KEY.encode(), b"food"), (b"prefer", b"wait=60")]
        scope = {"type": "http", "method": "POST", "path": PULL_PATH, "headers": headers}
        sent = []

        async def send(message) -> None:
            sent.append(message)

        for events in (["http.request"], ["http.request", "http.disconnect"]):
            incoming = iter([{"type": event, "body": b"any?"} for event in events])

            async def receive(incoming=incoming):
                return next(incoming)

            await polling(scope, receive, send)
        assert queue.num_pulls == 1 and len(sent) == 2

    asyncio.run(exchange())
