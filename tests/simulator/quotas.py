"""A simulated store's quotas of requests, in fixed windows, as Hugging Face documents them."""

import asyncio
import math
from collections import Counter

from gradientmail.mailbox.base import Throttled
from gradientmail.mailbox.description import StoreDescription
from gradientmail.mailbox.quota import Quota
from gradientmail.mailbox.s3.hugging_face import API_CALLS, DOWNLOADS
from gradientmail.mailbox.wrapped import WrappedMailbox

PRESET = {False: API_CALLS, True: DOWNLOADS}
WINDOW = API_CALLS.seconds


class Account:
    """Counts the requests of all mailboxes from ``wrap``, and refuses those beyond its quotas.

    ``reads`` is ``"apart"`` if they have the quota of downloads, ``"free"`` if they are not
    counted, and ``"as calls"`` if they use that of the other requests.
    """

    def __init__(self, *, has_headers=True, reads="apart", offset=0.0):
        """The first window has lasted for ``offset`` seconds when the simulation begins."""
        self.has_headers = has_headers
        self.reads = reads
        self.offset = offset
        self.used = Counter()
        """By whether they are downloads, and by window, the requests that were served."""
        self.refused = 0

    def wrap(self, inner):
        return _Client(inner, self)

    def count(self, *, is_read):
        """Count a request. Return whether it is served, and the quota that its answer states."""
        window, seconds = divmod(asyncio.get_running_loop().time() + self.offset, WINDOW)
        is_download = is_read and self.reads == "apart"
        is_free = is_read and self.reads == "free"
        limit = PRESET[is_download].requests
        is_served = is_free or self.used[is_download, window] < limit
        self.used[is_download, window] += is_served and not is_free
        self.refused += not is_served
        remaining = limit - self.used[is_download, window]
        return is_served, Quota(limit, WINDOW, remaining, math.ceil(WINDOW - seconds))


class _Client(WrappedMailbox):
    def __init__(self, inner, account):
        super().__init__(inner)
        self._account = account
        self._known = dict(PRESET)

    def describe_store(self):
        return StoreDescription(find_quota=self._known.get)

    async def around(self, call, act):
        if not call.keys:  # deleting nothing takes no request
            return await act()
        is_read = call.operation == "get"
        is_served, quota = self._account.count(is_read=is_read)
        try:
            if not is_served:
                await asyncio.sleep(0.05)
                raise Throttled("the answer is 429")
            return await act()
        finally:
            if self._account.has_headers:
                self._known[is_read] = quota
