"""Where clients run: in this process, on Ray, or on a Ray cluster."""

import os

# Ray would start itself anew for any call after its end.
os.environ.setdefault("RAY_ENABLE_AUTO_CONNECT", "0")
