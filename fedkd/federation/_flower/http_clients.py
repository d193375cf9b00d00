"""Build Flower's protobuf clients on an HTTP client of our choice."""

import httpx
from flwr.supercore.protobuf.client import ProtobufClient, ProtobufClientInterceptor
from flwr.supercore.retry import RetryInvoker


def flower_client[ClientT: ProtobufClient](
    kind: type[ClientT],
    http: httpx.Client,
    *interceptors: ProtobufClientInterceptor,
    retry_invoker: RetryInvoker | None = None,
) -> ClientT:
    """Return a Flower client that sends its requests with ``http``, to that client's base URL.

    This skips Flower's constructor, which makes an HTTP client of its own. That one would follow
    redirects, read responses of any size and send loopback requests to the environment's proxy.
    Merely creating it fails for some values of ``ALL_PROXY`` and ``NO_PROXY``.
    """
    client = kind.__new__(kind)
    client._base_url = str(http.base_url).rstrip("/")
    client._interceptors = (*kind._default_interceptors, *interceptors)
    client._retry_invoker = retry_invoker
    client._client = http
    return client
