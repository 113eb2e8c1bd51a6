"""Warns if a bucket bills the objects that a run has deleted, or deletes those that it needs."""

import re
from collections.abc import Mapping
from typing import Any

from gradientmail.errors import GradientMailError
from gradientmail.mailbox.base import Caution
from gradientmail.mailbox.s3.bucket import S3Bucket

MOST_DAYS = 7
"""A lifecycle rule prevents the warning if it expires versions within this many days."""

VERSIONS = Caution(
    "versions",
    "the bucket keeps a version of every object that the run deletes, and bills it",
    "use a bucket without versioning, or add a lifecycle rule with NoncurrentVersionExpiration and "
    "ExpiredObjectDeleteMarker. If it has one, allow s3:GetLifecycleConfiguration",
)


def bucket_cautions(bucket: S3Bucket) -> list[Caution]:
    """What the answer to the last put reveals about the mailbox's objects."""
    answer = bucket.last_put
    cautions: list[Caution] = []
    # R2 has no versions, but answers each put with a version id.
    is_r2 = ".r2.cloudflarestorage.com" in (bucket.options.endpoint_url or "")
    has_version = answer.get("VersionId") not in (None, "", "null") and not is_r2
    if has_version and not any(_expires_versions(rule, bucket.base) for rule in _rules(bucket)):
        cautions.append(VERSIONS)
    expiry = re.search(r'expiry-date="([^"]{1,40})"', answer.get("Expiration", ""))
    if expiry:
        detail = (
            f"a lifecycle rule of the bucket deletes objects written now at {expiry[1]}. Once it "
            "has deleted a run's manifest or parameters, no node can join or load that run"
        )
        advice = "exempt the run's prefix from that rule, or export the model before then"
        cautions.append(Caution("expiration", detail, advice))
    return cautions


def _rules(bucket: S3Bucket) -> list[Mapping[str, Any]]:
    """The bucket's lifecycle rules; none if they cannot be read."""
    try:
        return bucket.call("reading rules", "get_bucket_lifecycle_configuration").get("Rules", [])
    except GradientMailError:
        return []


def _expires_versions(rule: Mapping[str, Any], base: str) -> bool:
    """Whether a rule soon removes all noncurrent versions below ``base``."""
    filters = rule.get("Filter") or {}
    filters = {name: value for name, value in filters.get("And", filters).items() if value}
    prefix = filters.pop("Prefix", rule.get("Prefix") or "")
    expiration = rule.get("NoncurrentVersionExpiration", {})
    return (
        rule.get("Status") == "Enabled"
        and base.startswith(prefix)
        and not filters  # a filter by tag or size would miss some objects
        and 0 < expiration.get("NoncurrentDays", 0) <= MOST_DAYS
        and not expiration.get("NewerNoncurrentVersions")  # would keep each key's only version
    )
