"""Fork Flower's ``flwr-clientapp`` from a process that has imported the large libraries.

A SuperNode starts that executable for every message, and nearly all of its time goes into imports.
Each message still gets a process of its own, which imports fedkd and the app anew.

    python preloaded.py FOLDER

serves the launcher that :func:`write_launcher` has put in a folder on ``PATH``.
"""

import gc
import json
import os
import runpy
import sys
from importlib import import_module
from pathlib import Path

EXECUTABLE = "flwr-clientapp"
LIBRARIES = ("flwr.supernode.cli", "torch", "pandas", "sklearn.datasets", "sklearn.ensemble")
LAUNCHER = """#!{python} -S
import fcntl, json, os, sys
with open({pipe!r}, "w") as pipe:
    fcntl.flock(pipe, fcntl.LOCK_EX)
    print(json.dumps([sys.argv, dict(os.environ)]), file=pipe)
"""


def write_launcher(folder: Path) -> None:
    """Write an executable that passes on its arguments and environment."""
    folder.mkdir()
    os.mkfifo(folder / "calls")
    launcher = folder / EXECUTABLE
    launcher.write_text(LAUNCHER.format(python=sys.executable, pipe=str(folder / "calls")))
    launcher.chmod(0o755)


def serve(folder: Path) -> None:
    """Run the real executable in a child process for each call of the launcher."""
    for name in LIBRARIES:
        import_module(name)
    gc.freeze()
    # As a writer of the pipe, this process never reads to its end.
    for line in os.fdopen(os.open(folder / "calls", os.O_RDWR)):
        if os.fork() == 0:
            sys.argv, environment = json.loads(line)
            os.environ.update(environment)
            runpy.run_path(str(Path(sys.executable).with_name(EXECUTABLE)), run_name="__main__")
            return


if __name__ == "__main__":
    serve(Path(sys.argv[1]))
