"""Fault injection: simulate client crashes, delays and corrupt replies."""

from __future__ import annotations

import time
from collections.abc import Sequence

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from fedkd._utils.seeds import make_rng
from fedkd.federation._flower.serde import decode_content, encode_content
from fedkd.federation.faults import FaultKind
from fedkd.federation.protocol.client_config import ClientConfig
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.messages import ARRAYS, METADATA
from fedkd.federation.requests import FaultStage

from .client import Client

OVERSIZE_BYTES = 1_000_000


class ClientCrashError(RuntimeError):
    """A simulated client crash before or after handling a request."""


def sample_fault(
    config: ClientConfig, stages: Sequence[FaultStage], fields: Fields
) -> FaultKind | None:
    """Sample the fault to inject into a request that belongs to ``stages``, or return None.

    The result depends only on the seed, client, request and attempt. It is therefore identical
    on all engines, and each retry is sampled independently.
    """
    faults = config.faults
    exempt = faults.clients is not None and config.name not in faults.clients
    if not faults.rate or exempt or not set(stages) & set(faults.stages):
        return None
    purpose = f"fault {faults.seed} in {fields.get('request_id')}"
    generator = make_rng(config.seed, config.name, int(fields.get("attempt", 0)), purpose)
    if generator.random() >= faults.rate:
        return None
    return faults.kinds[int(generator.integers(len(faults.kinds)))]


def inject_fault(client: Client, fault: FaultKind, content: RecordDict) -> RecordDict:
    """Delay, replay or corrupt a reply, or raise :class:`ClientCrashError` to drop it."""
    original = encode_content(content)
    last = client.folder / "last-reply.bin"
    match fault:
        case "drop" | "crash-after":
            raise ClientCrashError(fault)
        case "delay":
            time.sleep(client.config.faults.delay)
        case "replay" if last.is_file():
            content = decode_content(last.read_bytes())
        case "replay" if METADATA in content.config_records:
            content.config_records[METADATA]["request_id"] = "an older request"
        case "replay":
            pass  # Metrics replies have no request ID to alter.
        case "oversize":
            content["padding"] = ArrayRecord({"zeros": Array(np.zeros(OVERSIZE_BYTES, np.uint8))})
        case "nan" if ARRAYS in content.array_records:
            arrays = {
                name: Array(np.full(array.shape, np.nan, np.result_type(array.dtype, np.float16)))
                for name, array in content.array_records[ARRAYS].items()
            }
            content[ARRAYS] = ArrayRecord(arrays)
        case _:
            content = RecordDict({"garbage": ConfigRecord({"noise": "\0"})})
    last.write_bytes(original)
    return content
