"""The in-memory cache that keeps each client's features between rounds."""

from unittest.mock import Mock

from fedkd.cache.memory import SizedCache, bypass_memory_caches


def computed(requests: list[str], max_size: int) -> list[str]:
    """Return the requests that a cache of their letters had to compute."""
    function = Mock(side_effect=list)
    cache = SizedCache(function, len, max_size)
    assert [cache(text) for text in requests] == [list(text) for text in requests]
    return [call.args[0] for call in function.call_args_list]


def test_any_number_of_results_is_kept_within_the_size_limit():
    assert computed([*"abcdefgh", *"abcdefgh"], max_size=8) == [*"abcdefgh"]


def test_least_recently_used_results_make_room():
    assert computed(["aa", "bb", "aa", "cc", "aa", "bb"], max_size=5) == ["aa", "bb", "cc", "bb"]


def test_oversized_result_is_kept_only_until_the_next():
    assert computed(["long", "long", "a", "long"], max_size=2) == ["long", "a", "long"]


def test_bypassed_cache_does_the_same_work_for_known_and_new_requests():
    with bypass_memory_caches():
        assert computed(["a", "a", "b"], max_size=8) == ["a", "a", "b"]
    assert computed(["a", "a"], max_size=8) == ["a"]


def test_key_function_identifies_unhashable_arguments():
    cache = SizedCache(sorted, size=len, max_size=8, key=frozenset)
    assert cache([2, 1]) is cache([1, 2])
    assert cache([3, 1]) == [1, 3]
