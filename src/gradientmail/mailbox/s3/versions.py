"""Warns if a bucket bills the objects that a run has deleted, or deletes those that it needs."""

import re
from collections.abc import Sequence
from typing import Any

from gradientmail.errors import GradientMailError
from gradientmail.events import MailboxCaution, log_events
from gradientmail.mailbox.base import Caution
from gradientmail.mailbox.s3.errors import code_of
from gradientmail.mailbox.s3.requests import Requests

MOST_DAYS = 7
"""A lifecycle rule prevents the warning if it expires versions within this many days."""

KEPT = Caution(
    "versions",
    "the bucket keeps a version of every object that the run deletes, and bills it for as long as "
    "it exists",
    "add a lifecycle rule that deletes noncurrent versions after a day, and expired delete "
    "markers (docs/mailboxes.md has the command), or use a bucket without versioning",
)

MARKERS = Caution(
    "delete markers",
    "no lifecycle rule removes the marker that each deletion leaves, so listings slow down in a "
    "run of many days",
    "add ExpiredObjectDeleteMarker to the rule (docs/mailboxes.md has the command)",
)

RULES_UNREAD = Caution(
    KEPT.subject,
    "the bucket keeps a version of every object that the run deletes, and bills it unless a "
    "lifecycle rule removes it. These credentials may not read the rules",
    f"{KEPT.advice}. If the rule exists, allow s3:GetLifecycleConfiguration to end this warning",
)

BILLED_DAYS = {"STANDARD_IA": 30, "ONEZONE_IA": 30, "GLACIER_IR": 90}
"""The minimum storage duration that AWS bills, for the classes that can be read without a wait."""


def class_cautions(storage_class: object) -> Sequence[Caution]:
    """Return a caution if objects of this ``StorageClass`` are billed long after their deletion."""
    if not (days := BILLED_DAYS.get(str(storage_class))):
        return ()
    detail = (
        f"AWS bills each object of the class {storage_class} for at least {days} days, but a run "
        "deletes its payloads after a few rounds. Estimates of the bill do not include that"
    )
    return (Caution("storage class", detail, "remove the parameter StorageClass"),)


def expiration_cautions(header: str) -> Sequence[Caution]:
    """Return a caution if a put's ``x-amz-expiration`` header names a date."""
    if (found := re.search(r'expiry-date="([^"]{1,40})"', header)) is None:
        return ()
    detail = (
        f"a lifecycle rule of the bucket deletes objects written now at {found[1]}. Once it has "
        "deleted a run's manifest or parameters, no node can join or load that run"
    )
    advice = "exempt the run's prefix from that rule, or export the model before then"
    return (Caution("expiration", detail, advice),)


def log_expiration(header: str) -> None:
    """Log the ``expiration_cautions`` of a header that came after the cautions were reported."""
    for one in expiration_cautions(header):
        log_events(MailboxCaution(subject=one.subject, detail=one.detail, advice=one.advice))


def version_cautions(requests: Requests, base: str) -> Sequence[Caution]:
    """Return a caution if deleted objects below ``base`` are kept for over ``MOST_DAYS`` days.

    It also returns one if the lifecycle rules cannot be read, or leave the delete markers.
    """
    if not requests.keeps_versions:
        return ()
    if ".r2.cloudflarestorage.com" in requests.client().meta.endpoint_url:
        return ()  # R2 has no versions, but answers each put with a version id
    lock = _setting(requests, "get_object_lock_configuration") or {}
    retention = lock.get("ObjectLockConfiguration", {}).get("Rule", {}).get("DefaultRetention", {})
    if (days := retention.get("Days", 0) + 365 * retention.get("Years", 0)) > MOST_DAYS:
        detail = (
            f"Object Lock keeps every object that the run deletes for {days} days, and it is "
            "billed meanwhile. No lifecycle rule shortens that"
        )
        return (Caution("versions", detail, "use a bucket without a default retention"),)
    if (lifecycle := _setting(requests, "get_bucket_lifecycle_configuration")) is None:
        return (RULES_UNREAD,)
    rules = [rule for rule in lifecycle.get("Rules", ()) if _covers(rule, base)]
    if not any(map(_removes_versions, rules)):
        return (KEPT,)
    # A rule that expires current objects removes the markers too.
    return () if any(any(rule.get("Expiration", {}).values()) for rule in rules) else (MARKERS,)


def _setting(requests: Requests, operation: str) -> dict[str, Any] | None:
    """A setting of the bucket; None if access is denied, and empty after any other error."""
    try:
        return requests.follow_up(lambda: requests.call("reading the bucket's settings", operation))
    except GradientMailError as error:
        return None if code_of(error.__cause__ or error)[1] in (401, 403) else {}


def _covers(rule: dict[str, Any], base: str) -> bool:
    """Whether a rule applies to everything below ``base``."""
    filters = rule.get("Filter") or {}
    filters = {name: value for name, value in filters.get("And", filters).items() if value}
    prefix = filters.get("Prefix", rule.get("Prefix") or "")
    return (
        rule.get("Status") == "Enabled"
        and not filters.keys() - {"Prefix"}  # a filter by tag or size would miss some objects
        and base.startswith(prefix)
    )


def _removes_versions(rule: dict[str, Any]) -> bool:
    """Whether a rule expires all noncurrent versions soon."""
    expiration = rule.get("NoncurrentVersionExpiration", {})
    return (
        0 < expiration.get("NoncurrentDays", 0) <= MOST_DAYS
        and not expiration.get("NewerNoncurrentVersions")  # would keep each key's only version
    )
