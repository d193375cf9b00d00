"""An in-memory cache whose limit is the size of its results, not their number."""

import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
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


class SizedStore[T]:
    """The most recently used values, for results that are computed many at a time.

    Args:
        size: Returns the size of a value.
        max_size: Limit on the total size. The latest value is kept even if it is larger.
    """

    def __init__(self, size: Callable[[T], int], max_size: int) -> None:
        self._size = size
        self._max_size = max_size
        self._values: OrderedDict[Hashable, T] = OrderedDict()
        self._total = 0
        self._lock = threading.Lock()  # The trials of a sweep run in threads.

    def look_up[KeyT: Hashable](self, keys: Iterable[KeyT]) -> dict[KeyT, T]:
        """Return the values that are remembered for any of ``keys``."""
        if _IS_BYPASSED.get():
            return {}
        with self._lock:
            found = {key: self._values[key] for key in keys if key in self._values}
            for key in found:
                self._values.move_to_end(key)
        return found

    def update[KeyT: Hashable](self, values: Mapping[KeyT, T]) -> None:
        """Remember ``values``, and forget the oldest that no longer fit."""
        if _IS_BYPASSED.get():
            return
        with self._lock:
            for key, value in values.items():
                self._total += 0 if key in self._values else self._size(value)
                self._values[key] = value
            while self._total > self._max_size and len(self._values) > 1:
                _, oldest = self._values.popitem(last=False)
                self._total -= self._size(oldest)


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
        self._results = SizedStore(size, max_size)

    def __call__(self, *arguments: object) -> T:
        """Return the function's result, computing it unless it is remembered."""
        if _IS_BYPASSED.get():
            return self._function(*arguments)
        key = arguments if self._key is None else self._key(*arguments)
        if found := self._results.look_up([key]):
            (result,) = found.values()
            return result
        # The function may wait for another thread, which must then be able to use this cache.
        result = self._function(*arguments)
        self._results.update({key: result})
        return result
