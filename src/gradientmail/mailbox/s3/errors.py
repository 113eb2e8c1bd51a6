"""Translates the errors of S3, boto3 and the network into the errors of a mailbox.

A store's answer is looked up by its code, then by its status. A client's error is looked up by its
class, then by its base classes. An unknown answer below status 500 is ``REFUSED``, and is reported
at once with the store's message. Classes are listed by name, so that nothing has to be imported.
"""

import re
from enum import Enum
from traceback import walk_tb
from typing import Any

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.s3.advice import (
    ADVICE,
    ADVICE_BY_STATUS,
    ADVICE_BY_WORDS,
    BARE_404_ADVICE,
    BLOCKED_ADVICE,
    CA_ADVICE,
    CLIENT_CERTIFICATE_ADVICE,
    CLOCK_ADVICE,
    EXPIRED_ADVICE,
    NO_ETAG_ADVICE,
    OTHER_ADVICE,
    PLAIN_PROXY_ADVICE,
    PROFILE_ADVICE,
    REDIRECT_ADVICE,
    ROLE_ADVICE,
    SYNTAX_ADVICE,
    TLS_ADVICE,
    UNSUPPORTED_ADVICE,
    WEB_PAGE_ADVICE,
)
from gradientmail.mailbox.s3.answers import NoETag, WebPage, is_for_people, says_html


class Meaning(Enum):
    """How a mailbox reacts to an error."""

    MISSING = "there is no such object"
    EXISTS = "the condition did not hold: the object exists, or has been replaced"
    CONFLICT = "another write to this key is under way; try again"
    EMPTY = "the object has no bytes in that range"
    DAMAGED = "the bytes that arrived do not match the hash that came with them"
    ENDED = "the upload in parts has been completed or aborted"
    UNAVAILABLE = "the store or the network has a problem; try later"
    EXPIRED = "the credentials have expired, have been replaced, or cannot be obtained now"
    CLOCK = "this machine's clock is wrong"
    REDIRECTED = "a web server or a gateway points to another address"
    BARE_404 = "a 404 that bears no sign of S3, so it may be a proxy's"
    WEB_PAGE = "a web server answered with a page of its own"
    BLOCKED = "a proxy or a firewall denied the request with a page of its own"
    NO_TLS = "the certificate or the TLS settings allow no connection"
    UNSUPPORTED = "the store does not know this request, or a header of it"
    REFUSED = "the store will not do it, however often it is asked"


NAMES = {
    Meaning.MISSING: "NoSuchKey NoSuchVersion NoSuchObject NotFound ObjectNotFound not_found",
    Meaning.EXISTS: "PreconditionFailed",
    Meaning.CONFLICT: "ConditionalRequestConflict OperationAborted",
    Meaning.EMPTY: "InvalidRange",
    Meaning.DAMAGED: "BadDigest XAmzContentSHA256Mismatch XAmzContentChecksumMismatch",
    Meaning.ENDED: "NoSuchUpload",
    Meaning.UNAVAILABLE: (
        "RequestTimeout RequestTimeoutException SlowDown SlowDownRead SlowDownWrite Throttling "
        "ThrottlingException ThrottledException RequestThrottled RequestThrottledException "
        "TooManyRequests TooManyRequestsException RequestLimitExceeded BandwidthLimitExceeded "
        "LimitExceededException ProvisionedThroughputExceededException PriorRequestNotComplete "
        "TransactionInProgressException InternalError InternalFailure InternalServerError "
        "ServiceUnavailable ServiceUnavailableException ServerBusy Busy BadGateway GatewayTimeout "
        "IncompleteBody InvalidPart TemporaryRedirect Redirect KMS.ThrottlingException "
        "XMinioServerNotInitialized XMinioReadQuorum XMinioWriteQuorum ClientDisconnected "
        "IDPCommunicationError"
    ),
    Meaning.EXPIRED: (
        "ExpiredToken ExpiredTokenException RequestExpired TokenRefreshRequired AuthFailureExpired "
        "InvalidAccessKeyId SignatureDoesNotMatch InvalidToken InvalidSecurity Unauthorized "
        "InvalidTokenId"
    ),
    Meaning.CLOCK: "RequestTimeTooSkewed RequestInTheFuture",
    Meaning.UNSUPPORTED: (
        "NotImplemented MethodNotAllowed UnsupportedOperation XNotImplemented InvalidChecksum"
    ),
    Meaning.REFUSED: (
        "NoSuchBucket AccessDenied AllAccessDisabled AccountProblem Forbidden NotSignedUp "
        "InvalidDigest AuthorizationHeaderMalformed PermanentRedirect "
        "IllegalLocationConstraintException InvalidBucketName InvalidRequest "
        "InvalidArgument EntityTooLarge EntityTooSmall KeyTooLongError MalformedXML "
        "MissingContentLength MissingContentMD5 QuotaExceeded InsufficientStorage StorageFull "
        "XMinioStorageFull InvalidObjectState InvalidStorageClass KMS.DisabledException "
        "ObjectLockedByBucketPolicy"
    ),
}
"""The error codes of stores, by their meaning."""

CODES = {code: meaning for meaning, names in NAMES.items() for code in names.split()}
"""The meaning of a store's error code."""

STATUSES = {
    304: Meaning.EXISTS,
    307: Meaning.UNAVAILABLE,
    401: Meaning.EXPIRED,
    404: Meaning.MISSING,
    405: Meaning.UNSUPPORTED,
    408: Meaning.UNAVAILABLE,
    409: Meaning.CONFLICT,
    412: Meaning.EXISTS,
    416: Meaning.EMPTY,
    423: Meaning.UNAVAILABLE,
    425: Meaning.UNAVAILABLE,
    429: Meaning.UNAVAILABLE,
    499: Meaning.UNAVAILABLE,
    501: Meaning.UNSUPPORTED,
    507: Meaning.REFUSED,
}
"""The meaning of an HTTP status, if the error code is unknown. Unlisted statuses from 500 on mean
``UNAVAILABLE``."""


def _all[T](names: str, value: T) -> dict[str, T]:
    return dict.fromkeys(names.split(), value)


CLASSES = {
    "ClientError": Meaning.REFUSED,  # reached only if it has neither code nor status
    "BotoCoreError": Meaning.REFUSED,  # wrong arguments and configuration
    "UndefinedModelAttributeError": Meaning.REFUSED,
    "InfiniteLoopConfigError": Meaning.REFUSED,
    "WebPage": Meaning.WEB_PAGE,
    "Abandoned": Meaning.UNAVAILABLE,
    # urllib3's: addresses that cannot be used.
    **_all(
        "LocationValueError LocationParseError URLSchemeUnknown ProxySchemeUnknown "
        "ProxySchemeUnsupported",
        Meaning.REFUSED,
    ),
    **_all(
        # botocore's: network failures and truncated responses.
        "HTTPClientError ConnectionError EndpointConnectionError SSLError ConnectionClosedError "
        "ReadTimeoutError ConnectTimeoutError ProxyConnectionError ResponseStreamingError "
        "IncompleteReadError ChecksumError FlexibleChecksumError ResponseParserError "
        "CapacityNotAvailableError "
        # Errors that may come through from urllib3 and below it.
        "HTTPError HTTPException OSError EOFError",
        Meaning.UNAVAILABLE,
    ),
    **_all(
        "NoCredentialsError PartialCredentialsError CredentialRetrievalError NoAuthTokenError "
        "TokenRetrievalError SSOError UnauthorizedSSOTokenError SSOTokenLoadError LoginError "
        "LoginRefreshRequired LoginTokenLoadError LoginAuthorizationCodeError "
        "MetadataRetrievalError RefreshWithMFAUnsupportedError "
        # These come while a program rewrites ~/.aws/credentials.
        "ProfileNotFound ConfigParseError InvalidConfigError",
        Meaning.EXPIRED,
    ),
}
"""The meaning of an error class. The most specific class of an error decides."""

QUOTED_CHARACTERS = 200
"""If a store's message is long, an error quotes this many characters from each end of it."""

CLOSED = ("ConnectionClosedError", "ResponseStreamingError", "ProtocolError")
"""The errors for a connection that the server closes, as a TLS port does after a plain request."""


def code_of(error: BaseException) -> tuple[str, int]:
    """Return the store's error code and HTTP status; ``("", 0)`` if the store did not answer."""
    return ("", 0) if _is_from_credentials(error) else _answer_of(error)


def _answer_of(error: BaseException) -> tuple[str, int]:
    """The code and status of an answer from any service, such as the store or STS."""
    answer: Any = getattr(error, "response", None)
    if not isinstance(answer, dict):
        return "", 0
    status = answer.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
    return str(answer.get("Error", {}).get("Code", "")), status


def meaning_of(error: BaseException) -> Meaning | None:
    """Return the error's meaning; None if it is not from the store, boto3 or the network."""
    code, status = code_of(error)
    if code not in CODES and status in (301, 302, 303, 307, 308) and _header(error, "location"):
        return Meaning.REDIRECTED
    if status == 404 and code in ("", "404") and not _may_lack_code(error):
        return Meaning.BARE_404
    if status in (401, 403, 407) and code in ("", str(status)) and is_for_people(_headers(error)):
        return Meaning.BLOCKED
    if _tunnel_status(error) in (401, 403, 407):
        return Meaning.BLOCKED
    if "appears to only use HTTP" in _proxy_cause(error):
        return Meaning.NO_TLS
    if code or status:
        otherwise = Meaning.UNAVAILABLE if status >= 500 else Meaning.REFUSED
        return CODES.get(code) or STATUSES.get(status, otherwise)
    if _is_issuer_busy(error):
        return Meaning.UNAVAILABLE
    names = [kind.__name__ for kind in type(error).__mro__]
    if "SSLError" in names and _by_phrase(TLS_ADVICE, error):
        return Meaning.NO_TLS
    if quotes_header(error) or ("BotoCoreError" not in names and _is_from_credentials(error)):
        return Meaning.EXPIRED
    return next((CLASSES[name] for name in names if name in CLASSES), None)


def _is_issuer_busy(error: BaseException) -> bool:
    """Whether STS, or a container's agent for credentials, has a passing problem."""
    code, status = _answer_of(error)
    if type(error).__name__ == "CredentialRetrievalError":
        return bool(re.search(r"response (429|50[234]) from container metadata", str(error)))
    return status >= 500 or CODES.get(code) is Meaning.UNAVAILABLE


def _proxy_cause(error: BaseException) -> str:
    """Why no connection through a proxy was made, which botocore's message leaves out."""
    is_proxy = type(error).__name__ == "ProxyConnectionError"
    return str(getattr(error, "kwargs", {}).get("error")) if is_proxy else ""


def _tunnel_status(error: BaseException) -> int:
    """The status with which a proxy has answered the request for a TLS tunnel; 0 for none."""
    found = re.search(r"Tunnel connection failed: (\d{3})", _proxy_cause(error))
    return int(found[1]) if found else 0


def is_unclear_404(error: BaseException) -> bool:
    """Whether a 404 may concern something other than the object, such as its encryption key."""
    code, status = code_of(error)
    is_unknown = status == 404 and code not in ("", "404") and code not in CODES
    return is_unknown or meaning_of(error) is Meaning.BARE_404


def _may_lack_code(error: BaseException) -> bool:
    """Whether an answer without an error code can still be taken as S3's.

    It can if it has S3's request id, or if it answers a HEAD request and so has no body.
    """
    is_head = getattr(error, "operation_name", "").startswith("Head")
    return is_head or bool(_header(error, "x-amz-request-id"))


def asks_for_patience(error: BaseException) -> bool:
    """Whether this transient error is the store's answer, and the upload can still succeed."""
    code, status = code_of(error)
    is_lost = code == "InvalidPart" or meaning_of(error) in (Meaning.ENDED, Meaning.DAMAGED)
    return bool(status) and not is_lost


def is_turned_away(error: MailboxUnavailable) -> bool:
    """Whether a throttle or a gateway has rejected this request, and may accept the next one."""
    return code_of(error.__cause__ or error)[1] in (429, 502, 503, 504)


def may_hide_answer(error: MailboxUnavailable) -> bool:
    """Whether a proxy may have lost the store's answer to an upload.

    MinIO refuses an upload before its end, and resets the connection. A proxy then fails to pass on
    the rest, and answers 502 or closes its own connection.
    """
    cause = error.__cause__ or error
    is_cut = type(cause).__name__ in (*CLOSED, "ProxyConnectionError", "SSLError")
    return is_cut or code_of(cause)[1] == 502


def denies_part(error: MailboxRefused) -> bool:
    """Whether the store has denied a part of an upload that it had agreed to.

    MinIO does so if a policy demands the header for encryption, which parts cannot carry.
    """
    is_part = getattr(error.__cause__, "operation_name", "") == "UploadPart"
    return is_part and code_of(error.__cause__ or error)[0] == "AccessDenied"


def quotes_header(error: BaseException) -> bool:
    """Whether a header had a line break. The error then quotes its value, which may be a secret."""
    return type(error).__name__ == "HTTPClientError" and "Invalid header value" in str(error)


def _is_from_credentials(error: BaseException) -> bool:
    """Whether ``error`` arose in botocore's lookup of credentials, which may raise any class."""
    modules = (frame.f_globals.get("__name__") for frame, _ in walk_tb(error.__traceback__))
    return "botocore.credentials" in modules


def translate(error: Exception, doing: str, *, answered: bool) -> Exception:
    """Return the error to raise instead of ``error``. ``doing`` describes the failed call.

    ``answered`` says whether the store has accepted a request of this process before. If so,
    expired credentials, a wrong clock, a bad certificate and a proxy's own answers are retried,
    since somebody may fix them during the run. If not, they are refused at once. An error that
    ``meaning_of`` does not know is returned as is.
    """
    meaning = meaning_of(error)
    if meaning is None:
        return error
    said = f"{doing}: {_said(error)}"
    if advice := _advice_if_fixable(error, meaning):
        return (MailboxUnavailable if answered else MailboxRefused)(f"{said}; {advice}")
    if not answered and " at http://" in doing and type(error).__name__ in CLOSED:
        said += "; if the server expects TLS, change the endpoint from http:// to https://"
    if not answered and 'proxy URL: "https://' in said:
        said += f"; {PLAIN_PROXY_ADVICE}"
    if not answered and "ALERT_HANDSHAKE_FAILURE" in said:  # TLS 1.2 gives no reason
        said += f"; check the endpoint's host name. Or {CLIENT_CERTIFICATE_ADVICE}"
    if meaning in (Meaning.UNAVAILABLE, Meaning.CONFLICT, Meaning.DAMAGED, Meaning.ENDED):
        return MailboxUnavailable(said)
    return MailboxRefused(f"{said}; {_advice(error, meaning)}")


def _said(error: BaseException) -> str:
    if quotes_header(error):
        return "the access key, the session token or a parameter contains a line break"
    if isinstance(error, NoETag):
        return "the answer to a part has no ETag"
    if isinstance(error, WebPage):
        return "the answer is a web page"
    if status := _tunnel_status(error):
        return f"the proxy answered {status} to the request for a connection to the store"
    code, status = code_of(error)
    is_blocked = meaning_of(error) is Meaning.BLOCKED
    if is_blocked and says_html(_headers(error)):
        return f"the answer is a web page with status {status}"
    if not code and not status:
        return f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
    answer: Any = getattr(error, "response", {})
    fields = answer.get("Error", {})  # Google puts the reason into Details
    words = " ".join(str(fields.get(name) or "") for name in ("Message", "Details")).strip()
    if len(words) > 2 * QUOTED_CHARACTERS:  # AWS puts the reason for a denial last
        words = f"{words[:QUOTED_CHARACTERS]}...{words[-QUOTED_CHARACTERS:]}"
    named = "" if is_blocked or code in ("", str(status)) else f" {code}"
    who = "the answer is plain text with status" if is_blocked else "the store answered"
    return f"{who} {status}{named}" + (f" ({words})" if words else "")


def _advice_if_fixable(error: BaseException, meaning: Meaning) -> str:
    """Advice on an error that somebody may fix during a run; empty for any other."""
    match meaning:
        case Meaning.EXPIRED if "Invalid CA bundle" in str(error):
            return CA_ADVICE
        case Meaning.EXPIRED if type(error).__name__ == "ProfileNotFound":
            return PROFILE_ADVICE
        case Meaning.EXPIRED if type(error).__name__ == "ConfigParseError":
            return SYNTAX_ADVICE
        case Meaning.EXPIRED:
            is_role = code_of(error) != _answer_of(error)
            return ROLE_ADVICE if is_role else ADVICE.get(code_of(error)[0], EXPIRED_ADVICE)
        case Meaning.CLOCK:
            return CLOCK_ADVICE.format(time=_server_time(error))
        case Meaning.REDIRECTED:  # strip credentials, query and fragment: they may be secret
            target = re.sub(r"(?<=//)[^/]*@|[?#;].*", "", _header(error, "location"))
            return REDIRECT_ADVICE.format(target=target[:200])
        case Meaning.NO_TLS:
            return _by_phrase(TLS_ADVICE, error) or PLAIN_PROXY_ADVICE
        case Meaning.BARE_404:
            return BARE_404_ADVICE
        case Meaning.WEB_PAGE:
            return NO_ETAG_ADVICE if isinstance(error, NoETag) else WEB_PAGE_ADVICE
        case Meaning.BLOCKED:
            is_sure = says_html(_headers(error)) or _tunnel_status(error)
            return BLOCKED_ADVICE + ("" if is_sure else ". But the text may also be the store's")
        case _:
            return ""


def _advice(error: BaseException, meaning: Meaning) -> str:
    code, status = code_of(error)
    return (
        _by_phrase(ADVICE_BY_WORDS, error)
        or (UNSUPPORTED_ADVICE if meaning is Meaning.UNSUPPORTED else "")
        or ("" if status else _by_phrase(TLS_ADVICE, error))
        or ADVICE.get(code)
        or ADVICE_BY_STATUS.get(status, OTHER_ADVICE)
    )


def _by_phrase(table: dict[str, str], error: BaseException) -> str:
    """The advice for the first phrase that the error's message contains; empty for none."""
    said = re.sub(r"arn:\S+", "", str(error)).lower()  # names may contain any word
    return next((advice for phrase, advice in table.items() if phrase.lower() in said), "")


def _server_time(error: BaseException) -> str:
    answer: Any = getattr(error, "response", {})
    return answer.get("Error", {}).get("ServerTime") or _header(error, "date") or "another time"


def _header(error: BaseException, name: str) -> str:
    """A header of the store's answer; empty if it has none."""
    return _headers(error).get(name, "")


def _headers(error: BaseException) -> dict[str, str]:
    answer: Any = getattr(error, "response", {})
    return answer.get("ResponseMetadata", {}).get("HTTPHeaders", {})
