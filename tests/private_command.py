"""Run a Python executable, such as ``ray``, so that any Ray that it starts is private.

    python private_command.py EXECUTABLE ARGUMENT...

Inside a ``private_ray`` block, the executable shares that block's token.
"""

import os
import runpy
import sys

if __name__ == "__main__":
    # If Ray saw this on import, `ray start` would refuse to add a node.
    os.environ.pop("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", None)
    from fedkd.app.engines.private_ray import TOKEN_VARIABLE, private_ray

    del sys.argv[0]
    with private_ray(os.environ.get(TOKEN_VARIABLE)):
        runpy.run_path(sys.argv[0], run_name="__main__")
