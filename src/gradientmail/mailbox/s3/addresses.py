"""Recognizes bucket addresses copied from browsers, consoles and other programs."""

import re
from urllib.parse import parse_qs, quote, unquote

BUCKET, PREFIX = r"(?P<bucket>[\w.-]+)", r"/?(?P<prefix>.*)"
AWS = (
    r"s3(?:-accelerate|-fips|-website|-external-1)?(?:\.dualstack)?(?:[.-](?P<region>[\w-]+))?"
    r"\.amazonaws\.com(?:\.cn)?"
)
CONSOLE = r"(?:aws\.amazon\.com|amazonaws\.cn|amazonaws-us-gov\.com)"
S3_CONSOLE = rf"(?:[\w-]+\.)*console\.{CONSOLE}/s3"
JURISDICTION = r"(?:eu|us|fedramp)"
R2 = rf"(?P<host>(?!{JURISDICTION}\.)[\w-]+(?:\.{JURISDICTION})?\.r2\.cloudflarestorage\.com)"

HUGGING_FACE = (
    "endpoint=https://s3.hf.co/{owner}&region=us-east-1&addressing=path&checksums=when_required"
)

KNOWN = {
    rf"arn:[\w-]+:s3:::{BUCKET}{PREFIX}": "",
    rf"(?P<bucket>arn:[\w-]+:s3:[\w-]+:\d+:accesspoint/[\w-]+)(?:/object(?=/|$))?{PREFIX}": "",
    r"(?P<bucket>[\w-]+)-(?P<owner_id>\d{12})\.s3-accesspoint(?:-fips)?(?:\.dualstack)?"
    rf"\.(?P<region>[\w-]+)\.amazonaws\.com(?:\.cn)?{PREFIX}": "",
    rf"{S3_CONSOLE}/ap/(?P<owner_id>\d+)/{BUCKET}{PREFIX}": "",
    rf"{S3_CONSOLE}/(?!(?:ap|olap|mraps?)/)\w+/{BUCKET}{PREFIX}": "region={region}",
    rf"(?:console\.cloud\.google\.com/storage/browser(?:/_details)?|storage\.cloud\.google\.com)/"
    rf"{BUCKET}/?(?P<prefix>[^;]*).*": (
        "endpoint=https://storage.googleapis.com&region=auto&checksums=when_required"
    ),
    rf"{BUCKET}\.{AWS}{PREFIX}": "region={region}",
    rf"{AWS}/{BUCKET}{PREFIX}": "region={region}",
    rf"{R2}/{BUCKET}{PREFIX}": "endpoint=https://{host}&region=auto",
    rf"{BUCKET}\.{R2}{PREFIX}": "endpoint=https://{host}&region=auto",
    rf"dash\.cloudflare\.com/(?P<account>\w+)/r2/(?P<area>{JURISDICTION})/buckets/{BUCKET}.*": (
        "endpoint=https://{account}.{area}.r2.cloudflarestorage.com&region=auto"
    ),
    rf"dash\.cloudflare\.com/(?P<account>\w+)/r2/(?:\w+/)?buckets/{BUCKET}.*": (
        "endpoint=https://{account}.r2.cloudflarestorage.com&region=auto"
    ),
    rf"(?:hf|huggingface)\.co/buckets/(?P<owner>[\w.-]+)/{BUCKET}"
    rf"(?:/(?:tree|resolve)(?=/|$))?{PREFIX}": HUGGING_FACE,
    rf"s3\.hf\.co/(?P<owner>[\w.-]+)/{BUCKET}{PREFIX}": HUGGING_FACE,
}
"""Maps the pattern of an address, without its scheme, to the options that its mailbox URL needs."""

OTHERS = re.compile(
    rf"arn:[\w-]+:s3|{S3_CONSOLE}/|pub-[0-9a-f]{{32}}\.r2\.dev$"
    r"|(localhost|\d+(\.\d+){3}|[\w.-]+\.[a-z]{2,}):\d+(/|$)"
    r"|[\w.-]+\.(amazonaws|googleapis|backblazeb2|wasabisys|digitaloceanspaces)\.com(/|$)"
    r"|[\w.-]+\.r2\.cloudflarestorage\.com(/|$)"
    r"|[\w.-]+\.(tigris\.dev|storage\.dev|scw\.cloud|your-objectstorage\.com)(/|$)"
    r"|(s3\.hf\.co|s3api-[\w-]+\.runpod\.io|([\w.-]+\.)?storage\.[\w-]+\.nebius\.cloud)(/|$)"
)
"""Matches the start of a store's address. It catches those that ``mailbox_url`` cannot convert."""

UNUSABLE = {
    r"(drive\.google|dropbox|onedrive\.live|sharepoint|icloud|app\.box)\.com|1drv\.ms|mega\.nz": (
        "a file-sharing service, which cannot create a file only once"
    ),
    r"core\.windows\.net": "Azure Storage, which has no S3 interface",
    r"r2\.dev": "the public view of a Cloudflare R2 bucket, which is read-only",
}
"""Patterns of domains that cannot hold a mailbox, with the reason."""


def mailbox_url(address: str) -> str | None:
    """Convert a bucket's ``address`` to an ``s3://`` mailbox URL; None if it is not recognized.

    The address of a run's manifest stands for that run. If the address has no prefix, the URL
    gets ``runs/example``.
    """
    address = re.sub(r"^hf://", "hf.co/", address).partition("#")[0]
    if address.startswith("arn:"):
        address = address.partition("*")[0]  # an ARN from a policy may have a wildcard
    plain, _, query = re.sub(r"^https?://", "", address).partition("?")
    plain = re.sub(r"^([\w.-]+):443(?=/|$)", r"\1", plain)
    for form, options in KNOWN.items():
        is_object_url = r"\.amazonaws\.com" in form  # AWS writes a space as + there
        spaced = plain.replace("+", "%20") if is_object_url else plain
        if found := re.fullmatch(form, spaced):
            said = {name: values[0] for name, values in parse_qs(query).items()}
            known = said | {name: unquote(text) for name, text in found.groupdict().items() if text}
            console = re.search(r"(?<![\w-])([a-z]{2}(-[a-z]+)+-\d)\.console\.", plain)
            known.setdefault("region", console[1] if console else "REGION")
            if "owner_id" in known:  # an access point's host, or its page in the console
                region = known["region"]
                area = "-cn" * region.startswith("cn-") + "-us-gov" * region.startswith("us-gov-")
                point = f"{known['owner_id']}:accesspoint/{known['bucket']}"
                known["bucket"] = f"arn:aws{area}:s3:{region}:{point}"
            folder = f"/{known.get('prefix', '')}".removesuffix("/manifest.json")
            prefix = folder.strip("/") or "runs/example"
            return f"s3://{known['bucket']}/{quote(prefix)}?{options.format_map(known)}".strip("?")
    return None
