"""Environment variables that other libraries read once, and so must be set as early as possible.

Importing fedkd applies them. A value that the user has set is kept.
"""

import os
import sys

DEFAULTS = {
    # No library reports home because of fedkd. docs/running.md lists what connections remain.
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_UPDATE_DOWNLOAD_COUNTS": "0",
    "ORT_DISABLE_TELEMETRY": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
}
# The modules that copy a variable on import, into a constant of the same name, and its new value.
_CONSTANTS = {
    "flwr.supercore.telemetry": ("FLWR_TELEMETRY_ENABLED", "0"),
    "flwr_datasets.common.telemetry": ("FLWR_TELEMETRY_ENABLED", "0"),
    "huggingface_hub.constants": ("HF_HUB_DISABLE_TELEMETRY", True),
    "datasets.config": ("HF_UPDATE_DOWNLOAD_COUNTS", False),
}


def apply_library_defaults() -> None:
    """Set the variables that the user has not, also in the libraries that are already imported."""
    unset = {name: value for name, value in DEFAULTS.items() if name not in os.environ}
    os.environ.update(unset)
    for module, (name, value) in _CONSTANTS.items():
        if name in unset and module in sys.modules:
            setattr(sys.modules[module], name, value)
    if "ORT_DISABLE_TELEMETRY" in unset and (runtime := sys.modules.get("onnxruntime")):
        runtime.disable_telemetry_events()
