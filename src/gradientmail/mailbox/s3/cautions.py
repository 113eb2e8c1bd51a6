"""Warns if a bucket bills the objects that a run has deleted, or deletes those that it needs."""

import re
from xml.etree.ElementTree import Element

from gradientmail.errors import GradientMailError
from gradientmail.mailbox.base import Caution
from gradientmail.mailbox.s3.bucket import Bucket
from gradientmail.mailbox.s3.client import Request

MOST_DAYS = 7
"""A lifecycle rule prevents the warning if it expires versions within this many days."""

VERSIONS = Caution(
    "versions",
    "the bucket keeps a version of every object that the run deletes, and bills it",
    "use a bucket without versioning, or add a lifecycle rule with NoncurrentVersionExpiration and "
    "ExpiredObjectDeleteMarker. If it has one, allow s3:GetLifecycleConfiguration",
)


def bucket_cautions(bucket: Bucket, base: str) -> list[Caution]:
    """What the answer to the last put reveals about the objects below ``base``."""
    headers = bucket.last_put
    cautions: list[Caution] = []
    # R2 has no versions, but answers each put with a version id.
    is_r2 = ".r2.cloudflarestorage.com" in (bucket.options.endpoint_url or "")
    has_version = headers.get("x-amz-version-id", "") not in ("", "null") and not is_r2
    if has_version and not any(_expires_versions(rule, base) for rule in _rules(bucket)):
        cautions.append(VERSIONS)
    expiry = re.search(r'expiry-date="([^"]{1,40})"', headers.get("x-amz-expiration", ""))
    if expiry:
        detail = (
            f"a lifecycle rule of the bucket deletes objects written now at {expiry[1]}. Once it "
            "has deleted a run's manifest or parameters, no node can join or load that run"
        )
        advice = "exempt the run's prefix from that rule, or export the model before then"
        cautions.append(Caution("expiration", detail, advice))
    return cautions


def _rules(bucket: Bucket) -> list[Element]:
    """The bucket's lifecycle rules; none if they cannot be read."""
    try:
        answer = bucket.call("reading rules", Request("get_bucket_lifecycle_configuration"))
    except GradientMailError:
        return []
    return answer.entries("Rule")


def _expires_versions(rule: Element, base: str) -> bool:
    """Whether a rule soon removes all noncurrent versions below ``base``."""
    filters = {each.tag for each in rule.iterfind("Filter//*") if _is_set(each.text)}
    days = rule.findtext("NoncurrentVersionExpiration/NoncurrentDays", "")
    kept_versions = rule.findtext("NoncurrentVersionExpiration/NewerNoncurrentVersions")
    return (
        rule.findtext("Status") == "Enabled"
        and all(base.startswith(prefix.text or "") for prefix in rule.iter("Prefix"))
        and filters <= {"Prefix"}  # a filter by tag or size would miss some objects
        and days.isdecimal()
        and 0 < int(days) <= MOST_DAYS
        and not _is_set(kept_versions)  # would keep each key's only version
    )


def _is_set(text: str | None) -> bool:
    return (text or "").strip() not in ("", "0")
