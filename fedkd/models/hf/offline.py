"""Keep libraries away from the Hub while they build a model from files that are already here.

Some architectures, such as GPT-Neo and RWKV, download and run a kernel when they are imported or
initialized, whatever ``USE_HUB_KERNELS`` says. They use PyTorch's own operations if that fails.
``HF_HUB_OFFLINE`` would not do, since it also stops the downloads of other threads.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial

from fedkd._utils.host_process import CALL_VARIABLES, SharedChange, default_variables

_IS_BLOCKED: ContextVar[bool] = ContextVar("is_hub_blocked", default=False)
# Transformers would replace a model's layers with code from the Hub. This may only last for a load,
# since it also makes the user's own models raise as soon as their mode changes.
_OWN_LAYERS = SharedChange(partial(default_variables, USE_HUB_KERNELS="0"))


@contextmanager
def without_hub() -> Iterator[None]:
    """Fail this thread's requests to the Hub, unless the user has turned Hub kernels on."""
    from huggingface_hub import get_session  # noqa: PLC0415  # slow to import

    hooks = get_session().event_hooks["request"]
    if _refuse_if_blocked not in hooks:
        hooks.append(_refuse_if_blocked)
    wants_kernels = os.environ.get("USE_HUB_KERNELS", "").upper() in ("1", "ON", "TRUE", "YES")
    token = _IS_BLOCKED.set(not wants_kernels)
    try:
        with CALL_VARIABLES, _OWN_LAYERS:
            yield
    finally:
        _IS_BLOCKED.reset(token)


def _refuse_if_blocked(request: object) -> None:
    from huggingface_hub.errors import OfflineModeIsEnabled  # noqa: PLC0415  # slow to import

    if _IS_BLOCKED.get():
        raise OfflineModeIsEnabled("fedkd lets no model download anything while it loads.")
