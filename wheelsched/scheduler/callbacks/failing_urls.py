"""Remembers the callback URLs whose latest call has failed, so that one that is called only nightly is listed as failing all day.

This decides no call. Keeping a URL's circuit breaker for as long would add one night's failures to the next, and count a day of downtime.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice
from typing import Final, NamedTuple

# A day that ends daylight saving time has 25 hours, and a call may start late.
REMEMBERED_MS: Final = 26 * 3_600_000
# A URL has up to two kilobytes. One tenant can fill only half of the table.
URLS_OF_HOST_MAX, HOSTS_OF_TENANT_MAX, URLS_MAX = 10, 1_000, 20_000
_EXPIRIES_MAX: Final = 1_000  # in one call


class UrlFailure(NamedTuple):
    """The number of a URL's consecutive failed calls, and the last one's monotonic time and error."""

    failures: int
    at_ms: int
    error: str


class FailingUrls:
    """A bounded table of failing URLs. If it is full, it forgets those that failed longest ago, or a host's that failed least often."""

    def __init__(self) -> None:
        # By tenant, host and URL. The hosts are in the order of their last failures.
        self._tenants: dict[str, dict[str, dict[str, UrlFailure]]] = {}
        self._oldest_first: OrderedDict[tuple[str, str, str], int] = OrderedDict()  # the time of each URL's last failure

    def __len__(self) -> int:
        return len(self._oldest_first)

    def of_tenant(self, tenant: str) -> dict[str, dict[str, UrlFailure]]:
        """Return a tenant's failing URLs by host. The caller must not change them."""
        return self._tenants.get(tenant, {})

    def note_failure(self, tenant: str, host: str, url: str, error: str, now_ms: int) -> None:
        earlier = self.forget(tenant, host, url)
        hosts = self.of_tenant(tenant)
        if len(urls := hosts.get(host, {})) >= URLS_OF_HOST_MAX:
            self.forget(tenant, host, min(urls, key=urls.__getitem__))
        elif not urls and len(hosts) >= HOSTS_OF_TENANT_MAX:
            self.forget_host(tenant, next(iter(hosts)))
        elif len(self) >= URLS_MAX:
            self.forget(*next(iter(self._oldest_first)))
        hosts = self._tenants.setdefault(tenant, {})
        urls = hosts[host] = hosts.pop(host, {})
        urls[url] = UrlFailure(earlier.failures + 1 if earlier else 1, now_ms, error)
        self._oldest_first[tenant, host, url] = now_ms

    def forget(self, tenant: str, host: str, url: str) -> UrlFailure | None:
        """Forget a URL, and return its failure if it had one."""
        if self._oldest_first.pop((tenant, host, url), None) is None:
            return None
        hosts = self._tenants[tenant]
        failure = hosts[host].pop(url)
        if not hosts[host]:
            del hosts[host]
        if not hosts:
            del self._tenants[tenant]
        return failure

    def forget_host(self, tenant: str, host: str) -> None:
        for url in list(self.of_tenant(tenant).get(host, ())):
            self.forget(tenant, host, url)

    def forget_tenant(self, tenant: str) -> None:
        for host in list(self.of_tenant(tenant)):
            self.forget_host(tenant, host)

    def forget_old(self, now_ms: int) -> None:
        oldest = islice(self._oldest_first.items(), _EXPIRIES_MAX)
        for key in [key for key, at_ms in oldest if at_ms <= now_ms - REMEMBERED_MS]:
            self.forget(*key)
