"""Fault injection: simulate client crashes, delays and corrupt replies.

:mod:`clients.simulation.app` applies the scenario's ``faults`` around the honest client, to
exercise the server's validation, retries and quorum.
"""

import time
from collections.abc import Mapping
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, RecordDict

from fedkd._utils.seeds import make_rng
from fedkd.algorithms import job_schedule
from fedkd.federation._flower.serde import decode_content, encode_content
from fedkd.federation.client_config import read_client_config
from fedkd.federation.faults import FaultKind, FaultsConfig, FaultStage
from fedkd.federation.protocol.messages import parse_request
from fedkd.federation.protocol.release import ARRAYS, METADATA
from fedkd.federation.releases.steps import Outputs, Scalars
from fedkd.federation.requests import request_kind
from fedkd.federation.schedule import Schedule

DELAY_SECONDS = 0.5
OVERSIZE_BYTES = 1_000_000
# The value of `faults.stages` that selects each kind of request or release. Other kinds never fail.
FAULT_STAGES: Mapping[str, FaultStage] = {
    "describe": "describe",
    "train": "train",
    "codistill": "train",
    "send": "train",
    "step": "predict",
    "secagg_keys": "predict",
    "secagg_shares": "predict",
    "secagg_unmask": "predict",
    "bias": "bias",
    "subclasses": "follow_up",
    "embeddings": "follow_up",
    "evaluate": "evaluate",
}


class ClientCrashError(RuntimeError):
    """A simulated client crash before or after handling a request."""


def sample_fault(faults: FaultsConfig, folder: Path, message: Message) -> FaultKind | None:
    """Sample the fault of the client in ``folder`` for a request, or return None.

    The result depends only on the seed, client, request and attempt. It is therefore identical
    on all engines, and each retry is sampled independently.
    """
    config = read_client_config(folder)
    if not faults.rate or _stage(job_schedule(config), message) not in faults.stages:
        return None
    if faults.clients is not None and config.name not in faults.clients:
        return None
    fields = parse_request(message.content)
    purpose = f"fault in {fields.get('request_id')!s}"
    generator = make_rng(config.seed, config.name, int(fields.get("attempt", 0)), purpose)
    if generator.random() >= faults.rate:
        return None
    return faults.kinds[int(generator.integers(len(faults.kinds)))]


def _stage(schedule: Schedule, message: Message) -> FaultStage | None:
    """Return the value of ``faults.stages`` that selects a request, or None if it never fails.

    A step with ``Outputs`` or ``Scalars``, and the delivery of its inputs, are classified by the
    kind of release. Other requests are classified by their message type.
    """
    fields = parse_request(message.content)
    for step in schedule.kinds.values():
        inputs = [slot.name for slot in step.inputs.values()]
        is_named = fields.get("step") == step.name or fields.get("input") in inputs
        if is_named and isinstance(step.release, Outputs | Scalars):
            return FAULT_STAGES.get(step.release.declared.kind, "predict")
    return FAULT_STAGES.get(request_kind(message.metadata.message_type))


def inject_fault(fault: FaultKind, content: RecordDict, folder: Path) -> RecordDict:
    """Delay, replay or corrupt a reply, or raise :class:`ClientCrashError` to drop it.

    Args:
        fault: The fault to inject.
        content: The client's reply.
        folder: The client's directory, which keeps the last faulty reply for replays.
    """
    original = encode_content(content)
    last = folder / "last-reply.bin"
    match fault:
        case "drop" | "crash-after":
            raise ClientCrashError(fault)
        case "delay":
            time.sleep(DELAY_SECONDS)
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
