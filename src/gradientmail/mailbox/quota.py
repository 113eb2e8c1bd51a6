"""``Quota``: how many requests a store allows, and how its ``RateLimit`` headers state that."""

import re
from collections.abc import Mapping
from dataclasses import dataclass

NUMBER = re.compile(r";\s*([a-z]+)=([0-9]{1,12})(?![0-9])")
NAME = re.compile(r'"([^"]*)"')


@dataclass(frozen=True, slots=True, eq=False)
class Quota:
    """A store's limit of ``requests`` in each window of ``seconds``, for all its clients together.

    Each answer that states the limit gives a new instance.
    """

    requests: int
    seconds: float
    remaining: int | None = None
    """The requests that are left in the current window, if the store has said so."""
    seconds_left: float = 0.0
    """The time from that answer to the end of the window."""


def stated_quota(headers: Mapping[str, str]) -> Quota | None:
    """Return the quota in an answer's headers, or None. Their names are looked up in lower case.

    ``RateLimit-Policy: "api";q=1000;w=300`` names a limit, and ``RateLimit: "api";r=990;t=120``
    what is left of it. Of several limits, the one with the lowest rate counts.
    """
    policies = _items(headers.get("ratelimit-policy", ""))
    quotas: list[Quota] = []
    for name, state in _items(headers.get("ratelimit", "")).items():
        policy = policies.get(name, {})
        if policy.get("q") and policy.get("w") and "r" in state:
            seconds_left = min(state.get("t", policy["w"]), policy["w"])
            quotas.append(Quota(policy["q"], policy["w"], state["r"], seconds_left))
    return min(quotas, key=lambda quota: quota.requests / quota.seconds, default=None)


def _items(header: str) -> dict[str, dict[str, int]]:
    """The numeric parameters of each item in a header, under each of the item's names."""
    return {
        name: {key: int(value) for key, value in NUMBER.findall(item)}
        for item in header.split(",")
        for name in NAME.findall(item)
    }
