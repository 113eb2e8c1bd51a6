"""Short forms for the tests of buckets."""

import asyncio
import hashlib
import time
from random import Random

from gradientmail import S3Mailbox

BUCKET = "tests"


def mailbox(endpoint, prefix, **options):
    return S3Mailbox(BUCKET, prefix, endpoint_url=endpoint, region="us-east-1", **options)


def put(box, key, data):
    return asyncio.run(box.put_if_absent(key, data))


def get(box, key):
    found = asyncio.run(box.get(key))
    return None if found is None else bytes(found)


def keys(box, prefix=""):
    return list(asyncio.run(box.list(prefix)))


def delete(box, *doomed):
    asyncio.run(box.delete(doomed))


def payload(nbytes):
    """The key and the bytes of a payload."""
    data = Random(nbytes).randbytes(nbytes)
    return f"blobs/{hashlib.sha256(data).hexdigest()}.safetensors", data


def first(number, fault, *words):
    """Break the first ``number`` requests whose method, path and headers hold all ``words``."""
    left = [fault] * number

    def decide(request):
        head = " ".join([request.start, *request.headers])
        return left.pop() if left and all(word in head for word in words) else None

    return decide


def always(fault, *words):
    return first(1000, fault, *words)


def wait_for(proxy, method, path):
    """Wait until the server has answered such a request."""
    while not any(
        request.startswith(method) and path in request for request in tuple(proxy.answered)
    ):
        time.sleep(0.01)
