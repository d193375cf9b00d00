"""The example plugin ``extra_methods.py`` as a module, without registering its methods."""

import importlib.util
import sys
from pathlib import Path

PLUGIN = str(Path(__file__).resolve().parents[2] / "examples" / "extra_methods.py")

_spec = importlib.util.spec_from_file_location("extra_methods", PLUGIN)
extra = sys.modules["extra_methods"] = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(extra)
