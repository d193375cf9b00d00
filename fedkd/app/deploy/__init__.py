"""Multi-machine deployment: certificates, operator directories and background processes.

Start at :mod:`.demo`, which sets up a whole federation on one machine. :mod:`.server` and
:mod:`.node` are the services of the server and of a client. A scenario becomes a *job* through
:mod:`.submit`, passes each client's :mod:`.approval`, and is run by :mod:`.scheduler`.
"""

import lazy_loader

# Submodules load on first use, so that `fedkd --help` and `fedkd deploy status` start quickly.
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
