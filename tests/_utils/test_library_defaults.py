"""No library reports home because of fedkd. Nothing is sent: the HTTP clients are mocks."""

import json
import os
import subprocess
import sys
from unittest.mock import Mock

import pytest

from fedkd._utils.library_defaults import apply_library_defaults

EXPECTED = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_UPDATE_DOWNLOAD_COUNTS": "0",
    "ORT_DISABLE_TELEMETRY": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
}
PROGRAM = """
import importlib, json, sys
from unittest.mock import patch

with patch("urllib.request.urlopen") as flower:
    for name in sys.argv[1:]:
        importlib.import_module(name)
    from flwr.supercore import telemetry
    from flwr_datasets.common import telemetry as partitioners
    telemetry.create_event(telemetry.EventType.PING, None)
    partitioners.create_event(partitioners.EventType.PING, None)

import datasets.load
from huggingface_hub.utils import _telemetry, send_telemetry
with patch.object(datasets.load, "get_session") as counter:
    datasets.load.increase_load_count("name")
with patch.object(_telemetry, "_start_telemetry_thread") as hub:
    send_telemetry("topic")
print(json.dumps([flower.call_count, counter.call_count, hub.call_count]))
"""
LIBRARIES = ["flwr.serverapp", "flwr_datasets", "huggingface_hub.constants", "datasets"]


def run_python(code, *arguments, **variables):
    ignored = {*EXPECTED, "HF_HUB_OFFLINE", "DO_NOT_TRACK", "DISABLE_TELEMETRY"}
    environment = {name: value for name, value in os.environ.items() if name not in ignored}
    command = [sys.executable, "-c", code, *arguments]
    return json.loads(subprocess.check_output(command, env=environment | variables))


def test_importing_fedkd_sets_the_variables_that_the_user_has_not():
    code = "import json, os, fedkd; print(json.dumps(dict(os.environ)))"
    assert run_python(code).items() >= EXPECTED.items()
    own = {"HF_HUB_DISABLE_TELEMETRY": "0"}
    assert run_python(code, **own).items() >= (EXPECTED | own).items()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("modules", "variables", "expected"),
    [
        (["fedkd", *LIBRARIES], {}, [0, 0, 0]),
        ([*LIBRARIES, "fedkd"], {}, [0, 0, 0]),
        ([*LIBRARIES, "fedkd"], {"FLWR_TELEMETRY_ENABLED": "1"}, [2, 0, 0]),
        (LIBRARIES, {}, [2, 1, 1]),
    ],
    ids=["fedkd first", "fedkd last", "the user opts in", "without fedkd"],
)
def test_libraries_send_nothing_in_any_order_of_imports(modules, variables, expected, tmp_path):
    assert run_python(PROGRAM, *modules, HOME=str(tmp_path), **variables) == expected


def test_onnx_runtime_that_is_already_imported_stops_its_events(monkeypatch):
    runtime = Mock()
    monkeypatch.setitem(sys.modules, "onnxruntime", runtime)
    monkeypatch.setenv("ORT_DISABLE_TELEMETRY", "0")
    apply_library_defaults()
    assert not runtime.disable_telemetry_events.called
    monkeypatch.delenv("ORT_DISABLE_TELEMETRY")
    apply_library_defaults()
    runtime.disable_telemetry_events.assert_called_once_with()
