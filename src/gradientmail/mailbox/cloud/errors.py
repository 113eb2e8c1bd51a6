"""Turns an error of obstore into ``MailboxUnavailable`` or ``MailboxRefused``.

The classes of its errors differ between operations, so the HTTP status in the message decides.
"""

import re
from dataclasses import dataclass
from typing import Self

from gradientmail.errors import GradientMailError, MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.base import Throttled
from gradientmail.mailbox.redacting import redacted

STATUS = re.compile(r"(?:status |\()code: (\d{3})")
NO_TOKEN = re.compile(r"performing token request|account get-access-token")
NOT_SENT = "HTTP error: builder error"
"""obstore's words for a request that its own settings forbid."""
STATUS_BY_CLASS = {
    "UnauthenticatedError": 401,
    "PermissionDeniedError": 403,
    "FileNotFoundError": 404,
    "AlreadyExistsError": 409,
    "GenericError": 0,
}
"""The status that an error stands for if it quotes none. Any other class stands for 400."""

TRANSIENT_STATUSES = {0, 408, 409, 412, 429, 499, *range(500, 600)} - {501, 507}
"""A retry may succeed after a failure with such a status."""
HINTS = {
    0: "check the address, the network, and that this machine trusts the store's certificate",
    400: "check the address and the store's settings; an http:// endpoint needs allow_http",
    401: "for Google, set GOOGLE_APPLICATION_CREDENTIALS to the path of a key file, or run `gcloud "
    "auth application-default login`. For Azure, set AZURE_STORAGE_CONNECTION_STRING; or add "
    "?account=name to the URL, and set AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_KEY, or run "
    "`az login`",
    403: "check the credentials. A run needs the role Storage Object User at Google, and Storage "
    "Blob Data Contributor at Azure",
    404: "create the bucket or container, or check its name, the account and the endpoint",
}


@dataclass(frozen=True, slots=True)
class CloudFailure:
    """A failed request to a cloud store: the HTTP status (0 if none), and obstore's message."""

    status: int
    words: str

    @classmethod
    def of(cls, error: Exception) -> Self:
        """Describe ``error`` in one line."""
        words = " ".join(str(error).partition("\n\nDebug source")[0].split())
        quoted = STATUS.search(words)
        status = int(quoted[1]) if quoted else STATUS_BY_CLASS.get(type(error).__name__, 400)
        if NO_TOKEN.search(words) and not (quoted and status in TRANSIENT_STATUSES):
            status = 401  # a 404 of the service that issues tokens says nothing about an object
        if NOT_SENT in words:
            status = 400
        return cls(status, redacted(words))

    def error(self, doing: str, *, answered: bool) -> GradientMailError:
        """The error to raise. If the store has ``answered`` before, lost credentials may return."""
        is_outage = self.status in TRANSIENT_STATUSES or (answered and self.status == 401)
        message = f"{doing}: {self.words}"
        if self.status in HINTS:
            message += f"; {HINTS[self.status]}"
        if self.status in (429, 503) and not NO_TOKEN.search(self.words):
            return Throttled(message)
        return MailboxUnavailable(message) if is_outage else MailboxRefused(message)
