"""Embedding tasks, which give a head on a frozen encoder a GPU only for what is not cached.

::

    CPU task ─► DriverService ─► EmbeddingRelay ─► GpuPool ─► DriverService ─► CPU task

The running task asks for them, since only it knows its inputs: a client removes rare words, for
example. They reserve no core but use that of the waiting task, or a full node would deadlock.
"""

from dataclasses import dataclass, field, replace
from typing import Any

import ray

from fedkd.app.engines.ray_gpus import Call, GpuPool


@dataclass
class EmbeddingRelay:
    """Pass the requests of running tasks to the GPU pool, and its outcomes back.

    Attributes:
        service: Handle of the :class:`~fedkd._utils.remote_files.DriverService`.
        pool: The GPU workers.
    """

    service: Any
    pool: GpuPool
    _templates: dict[str, Call] = field(default_factory=dict)  # by the ID of the asking task
    _active: dict[str, tuple[str, Call]] = field(default_factory=dict)  # with the request's ID
    _incoming: Any = None

    @property
    def pending(self) -> list[Any]:
        """References that give :meth:`update` something to do once they are ready."""
        return [] if self._incoming is None else [self._incoming]

    def register(self, task_id: str, template: Call) -> None:
        """Serve a task's requests with copies of a call, whose arguments lack the payload."""
        self._templates[task_id] = template

    def forget(self, task_id: str) -> None:
        """Stop serving a task, and cancel any embedding that it waits for."""
        self._templates.pop(task_id, None)
        self._cancel(task_id)

    def awaited_by(self, task_id: str) -> Call | None:
        """Return the embedding that a task is waiting for, if any."""
        return self._active[task_id][1] if task_id in self._active else None

    def update(self) -> None:
        """Queue new requests, update the pool and deliver the outcomes."""
        if self.pending and ray.wait(self.pending, timeout=0)[0]:
            for task_id, (request_id, payload) in ray.get(self._incoming).items():
                self._submit(task_id, request_id, payload)
            self._incoming = None
        if self._incoming is None and self._templates:
            self._incoming = self.service.take_requests.remote()
        self.pool.update()
        for task_id, (request_id, call) in list(self._active.items()):
            if call.result is not None:
                # In a list, Ray passes the reference and not the embeddings.
                self.service.put_reply.remote(request_id, [call.result])
                del self._active[task_id]

    def _submit(self, task_id: str, request_id: str, payload: bytes) -> None:
        self._cancel(task_id)  # from an attempt whose worker has died
        template = self._templates.get(task_id)
        if template is not None:
            call = replace(template, id=request_id, arguments=(*template.arguments, payload))
            self._active[task_id] = request_id, call
            self.pool.submit(call)

    def _cancel(self, task_id: str) -> None:
        if task_id in self._active:
            _, call = self._active.pop(task_id)
            self.pool.cancel(call)
