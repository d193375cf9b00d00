"""An in-memory cache whose limit is the size of its results, not their number."""

import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_IS_BYPASSED = ContextVar("is_bypassed", default=False)


@contextmanager
def bypass_memory_caches() -> Iterator[None]:
    """Compute every result anew, so that the speed of a query cannot reveal a private sample."""
    with _IS_BYPASSED.set(True):
        yield


def are_caches_bypassed() -> bool:
    """Return whether this code runs inside :func:`bypass_memory_caches`."""
    return _IS_BYPASSED.get()


class SizedCache[T]:
    """Remember the most recently used results of a pure function.

    A simulation's clients take turns, so ``functools.lru_cache`` would need one entry per client
    to ever hit, however large they are.

    Args:
        function: Takes positional arguments. Callers must not modify its results.
        size: Returns the size of a result.
        max_size: Limit on the total size. The latest result is kept even if it is larger.
        key: Identifies the arguments. By default, they must be hashable, and stay in memory.

    Example:
        >>> letters = SizedCache(list, size=len, max_size=5)
        >>> letters("abc") is letters("abc")
        True
    """

    def __init__(
        self,
        function: Callable[..., T],
        size: Callable[[T], int],
        max_size: int,
        key: Callable[..., Hashable] | None = None,
    ) -> None:
        self._key = key
        self._function = function
        self._size = size
        self._max_size = max_size
        self._results: OrderedDict[Hashable, T] = OrderedDict()
        self._total = 0
        self._lock = threading.Lock()  # The trials of a sweep run in threads.

    def __call__(self, *arguments: object) -> T:
        """Return the function's result, computing it unless it is remembered."""
        if _IS_BYPASSED.get():
            return self._function(*arguments)
        key = arguments if self._key is None else self._key(*arguments)
        with self._lock:
            if key in self._results:
                self._results.move_to_end(key)
                return self._results[key]
        # The function may wait for another thread, which must then be able to use this cache.
        result = self._function(*arguments)
        with self._lock:
            self._total += 0 if key in self._results else self._size(result)
            self._results[key] = result
            while self._total > self._max_size and len(self._results) > 1:
                _, oldest = self._results.popitem(last=False)
                self._total -= self._size(oldest)
            return result
