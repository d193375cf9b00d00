"""Multi-machine deployment: certificates, operator directories and background processes."""

import lazy_loader

# Submodules load on first use, so that `fedkd --help` and `fedkd deploy status` start quickly.
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
