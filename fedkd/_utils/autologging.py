"""Suspend MLflow's autologging, which would copy the sites' private rows to the user's tracker.

It logs each estimator that is fitted, and some of them, such as nearest neighbors, hold their
training rows. Its traces hold a model's inputs. What a callback logs itself is not affected.
"""

import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress

_MODULE = "mlflow.utils.autologging_utils"


class _Suspension:
    """An import hook that finds no module, but notices when a plugin or a model imports MLflow."""

    def __init__(self) -> None:
        self._undo = ExitStack()
        self.find_spec()

    def find_spec(self, *_: object, **__: object) -> None:
        """Disable autologging if it has been loaded. MLflow imports more modules after that."""
        settings = getattr(sys.modules.get(_MODULE), "__dict__", {})
        # Leaving MLflow's context enables autologging, even if the user had disabled it before.
        if "disable_autologging" in settings and not settings.get("_AUTOLOGGING_GLOBALLY_DISABLED"):
            self._undo.enter_context(settings["disable_autologging"]())

    def end(self) -> None:
        """Remove the hook, and let MLflow log again."""
        with suppress(ValueError):
            sys.meta_path.remove(self)
        self._undo.close()


def suspend_autologging() -> Callable[[], None]:
    """Suspend autologging in the whole process, and return a function that undoes that."""
    suspension = _Suspension()
    sys.meta_path.insert(0, suspension)
    return suspension.end
