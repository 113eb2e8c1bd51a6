"""What to do about the errors of S3, in words for the user. ``errors.py`` chooses among them."""

ADVICE = {
    "NoSuchBucket": "there is no bucket of that name there: create it, or check the name, the "
    "endpoint and the region",
    "AccessDenied": "these credentials may not do that. A run needs s3:GetObject, s3:PutObject, "
    "s3:DeleteObject and s3:ListBucket on its prefix; without s3:ListBucket, S3 also says this of "
    "objects that do not exist. To remove unfinished uploads, it needs s3:AbortMultipartUpload and "
    "s3:ListBucketMultipartUploads. If the bucket wants more, such as encryption or that the "
    "requester pays, pass parameters=... or add them to the URL (?RequestPayer=requester). "
    "Encryption with KMS also needs kms:GenerateDataKey and kms:Decrypt",
    "AccessControlListNotSupported": "the bucket has ACLs turned off: remove the parameter ACL",
    "InvalidAccessKeyId": "the store does not know this access key, or has disabled it: check "
    "which credentials are in use, and that they are for this endpoint",
    **dict.fromkeys(
        ("InvalidToken", "InvalidTokenId"),
        "no valid credentials, because the session token is not this access key's: unset "
        "AWS_SESSION_TOKEN if the key is permanent, or else renew both",
    ),
    "SignatureDoesNotMatch": "the secret key is not that of the access key, or a proxy changes the "
    "request: check the endpoint, and that the secret is right and ends in no line break",
    "MissingFields": "the access key may be malformed: its line in ~/.aws/credentials must hold "
    "only the key, without a comma or a comment",
    "AuthorizationHeaderMalformed": "the bucket is in another region: pass region=... as the store "
    "names it",
    "PermanentRedirect": "the bucket is elsewhere: pass its region=... or endpoint_url=...",
    "IllegalLocationConstraintException": "the bucket is in another region: pass region=...",
    "InvalidRegionName": "the store has no such region: pass region=... as the store names it",
    "ObjectLockedByBucketPolicy": "a lock rule of the bucket forbids deleting, which a run must "
    "do: use a prefix without such a rule",
    "UserProjectMissing": "the requester pays for this bucket, and Google wants to know the "
    "project, which S3Mailbox cannot send: use a bucket that its owner pays for",
    "InvalidBucketName": "this store takes no bucket of such a name: check it",
    "EntityTooLarge": "the store takes no object of this size",
    "MissingContentLength": "a proxy on the way drops Content-Length: bypass it",
    **dict.fromkeys(
        ("QuotaExceeded", "XMinioAdminBucketQuotaExceeded", "StorageLimitExceeded"),
        "the quota is used up: free space or raise it",
    ),
    **dict.fromkeys(
        (
            "KMS.DisabledException",
            "KMS.NotFoundException",
            "KMS.KMSInvalidStateException",
            "kms:KeyNotFound",
        ),
        "the encryption key cannot be used: enable it in KMS, or pass another SSEKMSKeyId",
    ),
    **dict.fromkeys(
        ("KMS.AccessDeniedException", "KMS.InvalidKeyUsageException"),
        "the key must be a symmetric one, on which these credentials have kms:GenerateDataKey and "
        "kms:Decrypt",
    ),
    **dict.fromkeys(
        ("AccountProblem", "AllAccessDisabled", "NotSignedUp", "NotEntitled", "UserSuspended"),
        "the account or the bucket is disabled: ask the store's provider",
    ),
    "InvalidStorageClass": "the store has no such class: pass another StorageClass, or none",
    "InvalidObjectState": "the object is archived: restore it, and exempt the run from archiving. "
    "Pass no StorageClass that archives, such as GLACIER",
    "XMinioInvalidObjectName": "the store takes no such name: use a plainer prefix, with parts of "
    "255 bytes at most",
    "KeyTooLongError": "the store takes no key of this length: use a shorter prefix",
}
"""Advice on a code that means ``REFUSED`` or ``EXPIRED``."""

KEY_VARIABLE = "GRADIENTMAIL_SSE_CUSTOMER_KEY"
"""The environment variable from which the commands take an ``SSECustomerKey``."""
NO_CHECKSUMS = 'request_checksums="when_required" (in a URL: checksums=when_required)'

CLIENT_CERTIFICATE_ADVICE = (
    "the server wants a client certificate, and S3Mailbox sends none: use an endpoint that needs "
    "none, or a local proxy that adds it (such as stunnel)"
)

ADVICE_BY_WORDS = {
    "Object Lock": "the bucket has Object Lock, which wants a checksum with each write. If you "
    f"pass {NO_CHECKSUMS}, remove that; otherwise use a bucket without Object Lock",
    "blocked upload requests that specify Server Side Encryption with Customer": "the bucket "
    f"blocks customer keys (SSE-C): unset {KEY_VARIABLE} and pass no SSECustomerKey, or have the "
    "bucket's owner allow SSE-C in its encryption settings",
    "over a secure connection": "the store takes these encryption parameters only over TLS: use an "
    "endpoint with https://",
    **dict.fromkeys(
        ("illegal base64", "server-side-encryption-context"),
        "if you pass SSEKMSEncryptionContext, it must be the base64 text of a JSON object",
    ),
    "encryption parameters are not applicable": "the run is not encrypted with a customer key: "
    f"unset {KEY_VARIABLE}, and pass no SSECustomerKey",
    **dict.fromkeys(
        (
            "Customer provided keys",
            "customer key",
            "stored using a form of Server Side Encryption",
            "encryption parameters did not match",
            "MD5 hash of the key",
        ),
        "the customer key is missing, or is not the one that the run is encrypted with: pass "
        "SSECustomerKey in S3Mailbox's parameters, or for a command put its base64 text into "
        f"{KEY_VARIABLE}",
    ),
    "made to API port": "this is the port of the store's web console: put the port of its S3 API "
    "into the endpoint (MinIO's default is 9000)",
    **dict.fromkeys(
        ("virtual hosted", "virtual-hosted", "PathStyleDomain", "SecondLevelDomain"),
        'the store wants the bucket in the host\'s name: pass addressing="virtual" (in a URL: '
        "addressing=virtual)",
    ),
    **dict.fromkeys(
        ("HTTP request to an HTTPS server", "sent to HTTPS port", "plain HTTP to an SSL-enabled"),
        "the server expects TLS: change the endpoint from http:// to https://",
    ),
    "X-Amz-Security-Token": "the store does not take this session token: unset AWS_SESSION_TOKEN, "
    "or renew it",
    "Forbidden: Invalid signature": ADVICE["SignatureDoesNotMatch"],  # Garage's words
    "Forbidden: No such key": ADVICE["InvalidAccessKeyId"],
    "which were not signed": "a proxy adds or removes headers: bypass it, or turn off its cache",
    "x-amz-acl": "the store takes no such ACL: remove the parameter ACL",
    "BlockPublicAcls": "the bucket blocks public ACLs: remove the parameter ACL",
    "x-amz-storage-class": ADVICE["InvalidStorageClass"],
    "x-amz-expected-bucket-owner": "correct or remove the parameter ExpectedBucketOwner",
    "x-amz-request-payer": "the store has no requester-pays: remove the parameter RequestPayer",
    "No required SSL certificate": CLIENT_CERTIFICATE_ADVICE,
    "explicit deny": "more permissions cannot override that denial: ask the policy's owner. If it "
    "demands encryption or an ACL, pass them as parameters (ServerSideEncryption=aws:kms)",
    "no VPC endpoint policy": "the policy of the VPC endpoint must allow this bucket",
    "WORM protected": ADVICE["ObjectLockedByBucketPolicy"],
    "quota": ADVICE["QuotaExceeded"],
    "cap exceeded": "the account has reached a cap on its usage: raise the cap in the provider's "
    "settings, or wait until it is reset",
    **dict.fromkeys(
        ("KMS is not configured", "x-amz-server-side-encryption", "encryption method"),
        "the parameters ServerSideEncryption and SSEKMSKeyId must match the bucket's encryption",
    ),
    **dict.fromkeys(
        ("access key has length", "non-empty Access Key", "Credential is mal-formed"),
        "the access key is malformed: check it, and that it is for this endpoint",
    ),
}
"""Advice by a phrase in the store's answer, matched case-insensitively. It overrides ``ADVICE``."""

ADVICE_BY_STATUS = {
    301: ADVICE["PermanentRedirect"],
    400: "the store does not accept this request. If it is not AWS S3, pass "
    f"{NO_CHECKSUMS}; check region and endpoint, too",
    402: "the store wants a payment: see the account's billing at the store's provider",
    403: "these credentials may not do that: a run needs to get, put, delete and list objects "
    "under its prefix",
    404: "nothing is there: check bucket and endpoint. The endpoint must not end in the bucket",
    411: ADVICE["MissingContentLength"],
    413: "the store, or a proxy on the way, takes no object of this size: raise its limit (in "
    "nginx, client_max_body_size), or begin a run with more fragments",
    417: "a proxy on the way rejects the header Expect: 100-continue: bypass it, or have it ignore "
    "that header",
    507: "the store is full: free space there, or move the run",
}
"""Advice by status, for codes that are not in ``ADVICE``."""

OTHER_ADVICE = "check the arguments of S3Mailbox, and boto3's configuration on this machine"
UNSUPPORTED_ADVICE = (
    f"the store does not support this request: pass {NO_CHECKSUMS} if it is not "
    "AWS S3; if that does not help, use another store or a newer version of it"
)
EXPIRED_ADVICE = (
    "no valid credentials: put them, or renew them, where boto3 looks for them (environment, "
    "~/.aws, credential_process, instance role; for single sign-on: aws sso login). If "
    "AWS_ACCESS_KEY_ID is set, boto3 reads no file: start the process again with new keys"
)
PROFILE_ADVICE = (
    "no valid credentials, because ~/.aws has no such profile: add it there, or correct or unset "
    "AWS_PROFILE"
)
SYNTAX_ADVICE = (
    "no valid credentials, because that file is malformed. It must be UTF-8 without a byte order "
    "mark, begin with a profile such as [default], and name no profile or setting twice. If it "
    "has non-ASCII characters, this locale may misread them: set PYTHONUTF8=1"
)
ROLE_ADVICE = (
    "no valid credentials, because the service that issues them has refused: check the role's ARN "
    "and trust policy, and the identity token, login or source credentials"
)
CLOCK_ADVICE = "this machine's clock is wrong: set it (the store's says {time})"
REDIRECT_ADVICE = (
    "it redirects to {target!r}, and signed requests cannot follow. If the store is there, pass "
    "that scheme and host as the endpoint; if it is a sign-in page, use an address that bypasses it"
)
BARE_404_ADVICE = (
    "the answer has no error code of S3, so it may be a proxy's or a web server's: check the "
    "endpoint and the bucket's name, and that the store behind it is up"
)
WEB_PAGE_ADVICE = (
    "a web server answered, not S3. Check that the endpoint's host and port are those of the S3 "
    "API, not of a console or a sign-in page, and that the store behind any proxy is up"
)
NO_ETAG_ADVICE = "an upload in parts needs that header. Have any proxy pass it on"
BLOCKED_ADVICE = (
    "a proxy or a firewall has probably blocked the request before it reached the store. Check the "
    "endpoint and the variables HTTPS_PROXY and NO_PROXY, or have the proxy let these requests pass"
)
LOST_ANSWER_ADVICE = (
    "small requests succeed. If uploads keep failing, the store may be refusing them (a quota, a "
    "policy) while a proxy loses its answer: read the store's log, or bypass the proxy"
)
PARTS_BILLED = "its parts are billed until a lifecycle rule removes them"
UPLOADS_ADVICE = (
    "allow s3:AbortMultipartUpload and s3:ListBucketMultipartUploads, or add a lifecycle rule with "
    "AbortIncompleteMultipartUpload (docs/mailboxes.md has the command)"
)
CA_ADVICE = (
    "the file of trusted certificates cannot be read: check AWS_CA_BUNDLE, REQUESTS_CA_BUNDLE and "
    "ca_bundle in ~/.aws/config"
)
PLAIN_PROXY_ADVICE = "if the proxy itself speaks no TLS, HTTPS_PROXY too must begin with http://"
TLS_ADVICE = {
    **dict.fromkeys(
        ("certificate has expired", "not yet valid"),
        "the server's certificate is not valid today: renew it, or set this machine's clock",
    ),
    "CERTIFICATE_VERIFY_FAILED": (
        "the server's certificate is not trusted here: check the endpoint, or name the authority's "
        "file in AWS_CA_BUNDLE"
    ),
    "WRONG_VERSION_NUMBER": (
        "the server answers without TLS: change the endpoint from https:// to http://"
    ),
    "doesn't match": (
        "the server's certificate is for another host name: put that name into the endpoint"
    ),
    "UNRECOGNIZED_NAME": "the server does not serve this host name: check the endpoint",
    **dict.fromkeys(
        ("ALERT_PROTOCOL_VERSION", "UNSUPPORTED_PROTOCOL"),
        "the server and this machine have no version of TLS in common: enable TLS 1.2 or 1.3 there",
    ),
    "ALERT_CERTIFICATE_REQUIRED": CLIENT_CERTIFICATE_ADVICE,
    **dict.fromkeys(
        ("No such file or directory", "Is a directory", "[Errno 13]", "[X509"),
        CA_ADVICE,
    ),
}
"""Advice on TLS errors that last, by OpenSSL's or the system's words for them."""
