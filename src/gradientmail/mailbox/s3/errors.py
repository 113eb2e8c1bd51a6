"""Turns a failed S3 request into ``MailboxUnavailable`` or ``MailboxRefused``.

The message quotes the store. A hint follows where the store's own message does not say what to do.
"""

from collections.abc import Mapping

from gradientmail.errors import GradientMailError, MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.base import Throttled
from gradientmail.mailbox.redacting import KEY_VARIABLE, redacted

# The codes of failures that are not the store's answers.
NETWORK = "network"
TLS = "tls"
CREDENTIALS = "keys"
FOREIGN = "foreign"
ARGUMENTS = "arguments"

NO_ANSWER = 0
"""The status of a request that nobody has answered."""

THROTTLING_CODES = {
    "SlowDown",
    "Throttling",
    "ThrottlingException",
    "KMS.ThrottlingException",
    "RequestLimitExceeded",
}
"""With such a code, a store asks for fewer requests, whatever the status."""

TRANSIENT_STATUSES = {307, 408, 409, 423, 425, 429, 499, *range(500, 600)} - {501, 507}
TRANSIENT_CODES = {
    *THROTTLING_CODES,
    NETWORK,
    "RequestTimeout",
    "IDPCommunicationError",
    "IncompleteBody",
    "BadDigest",
    "XAmzContentSHA256Mismatch",
    "InvalidPart",
    "NoSuchUpload",
}
"""A retry may succeed after a failure with such a status or code."""

MENDABLE_CODES = {
    TLS,
    CREDENTIALS,
    FOREIGN,
    "RequestTimeTooSkewed",
    "SignatureDoesNotMatch",
    "Unauthorized",
    "InvalidAccessKeyId",
    "InvalidToken",
    "InvalidTokenId",
    "ExpiredToken",
    "TokenRefreshRequired",
}
"""Before the store's first answer, these codes mean a wrong setting. Later they mean an outage."""


NEW_KEYS = (
    "put valid credentials where boto3 looks for them (environment, ~/.aws, the machine's role). "
    "If AWS_ACCESS_KEY_ID is set, boto3 reads no file: start the process again with new keys"
)
NO_CHECKSUMS = (
    'if the store is not AWS S3, pass request_checksums="when_required" (in a URL: '
    "checksums=when_required)"
)
HINTS: dict[str | int, str] = {
    **dict.fromkeys((*MENDABLE_CODES, 401), NEW_KEYS),
    TLS: "check the endpoint's scheme and host, or set AWS_CA_BUNDLE to the certificate "
    "authority's file",
    FOREIGN: "this is not an S3 response. Check the endpoint's scheme, host and port, HTTPS_PROXY "
    "and NO_PROXY, and that the store behind any proxy is up",
    "RequestTimeTooSkewed": "this machine's clock is wrong: set it",
    "SignatureDoesNotMatch": f"check the secret key. If reads work and {NO_CHECKSUMS}",
    "NoSuchBucket": "create it, or check the name, the endpoint and the region",
    301: "the bucket is elsewhere: pass its region or endpoint",
    400: "check the region, the endpoint and the parameters (a command takes SSECustomerKey from "
    f"{KEY_VARIABLE}); {NO_CHECKSUMS}",
    403: "a run needs s3:GetObject, s3:PutObject, s3:DeleteObject and s3:ListBucket. If the bucket "
    "demands encryption or a payer, pass that in parameters or in the URL",
    413: "raise the limit on a request's size at the store or its proxy, or use more fragments",
    501: NO_CHECKSUMS,
    507: "the store is full: free space there, or move the run",
}
"""Advice for the user, by a failure's code, or else by its status."""


class Failure(Exception):
    """A failed S3 request: the HTTP status (0 if none), the error's code, and its message."""

    def __init__(self, status: int, code: str, words: str) -> None:
        super().__init__()
        self.status = status
        self.code = code
        self._words = words

    def __str__(self) -> str:
        """The words, without credentials. Most failures are misses, which nobody shows."""
        return redacted(self._words)

    @property
    def is_transient(self) -> bool:
        """Whether a retry may succeed even if nobody changes a setting."""
        is_busy = self.status in TRANSIENT_STATUSES and self.code != FOREIGN
        return is_busy or self.code in TRANSIENT_CODES


def translate(
    failure: Failure, doing: str, *, answered: bool, hints: Mapping[str | int, str]
) -> GradientMailError:
    """The error for ``failure``. ``answered`` says whether the store has ever served a request.

    ``hints`` replace entries of ``HINTS``.
    """
    if failure.status in (429, 503) or failure.code in THROTTLING_CODES:
        return Throttled(f"{doing}: {failure}")
    if failure.is_transient:
        return MailboxUnavailable(f"{doing}: {failure}")
    hints = {**HINTS, **hints}
    hint = hints.get(failure.code) or hints.get(failure.status, "check the mailbox's arguments")
    is_outage = answered and failure.code in MENDABLE_CODES
    message = f"{doing}: {failure}; {hint}"
    return MailboxUnavailable(message) if is_outage else MailboxRefused(message)


def status_of(error: GradientMailError) -> int:
    """The HTTP status that has caused ``error``; 0 if there is none."""
    return error.__cause__.status if isinstance(error.__cause__, Failure) else 0
