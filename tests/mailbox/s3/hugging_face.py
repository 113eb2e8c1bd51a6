"""A stand-in for Hugging Face's S3 gateway and its API for buckets, on 127.0.0.1.

moto holds the objects. In front of it are the differences from S3 that
https://huggingface.co/docs/hub/storage-buckets-s3 lists, and the quotas of .../hub/rate-limits. The
documentation does not say how the gateway's requests count. Here, a download counts as a resolver's
request, and everything else as a call of the API.
"""

import io
import json
import logging
import math
import re
import secrets
import threading
import time
from collections import Counter
from urllib.parse import parse_qs

from moto.moto_server.werkzeug_app import create_backend_app
from werkzeug.serving import make_server

USER = "ada"
KEY = "HFAKTESTING"
SECRET = "testing-secret"
BAD_KEY = re.compile(r"^/|/$|//|\.\./|^\./|\.\.$|\\|\0")
FREE_ACCOUNT = {"api": 1000, "resolvers": 5000}


class Gateway:
    """Serves while its ``with`` block lasts. ``environment`` directs ``hf://`` addresses to it."""

    def __init__(self, quotas=FREE_ACCOUNT, window=300, latency=0.0, *, states_quota=True):
        self.quotas = quotas
        self.window = window
        self.latency = latency
        self.states_quota = states_quota
        self.private = {}
        """For each bucket, whether it is private."""
        self.api_status = None
        """If set, the Hub's API answers every request with this status."""
        self.requests = []
        """The method, the path and the query of each request to the gateway."""
        self.used = Counter()
        """By quota and window, the requests that were served."""
        self.refused = 0
        self._lock = threading.Lock()  # moto's conditional writes are not atomic
        self._objects = create_backend_app("s3")
        self._began = time.monotonic()
        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self._server = make_server("127.0.0.1", 0, self._answer, threaded=True)
        self.environment = {
            "GRADIENTMAIL_HF_ENDPOINT": f"http://127.0.0.1:{self._server.port}",
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
        }

    def __enter__(self):
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self._server.shutdown()
        self._server.server_close()

    def bucket(self, *, private=True):
        """Create a bucket, and return its address."""
        name = f"runs-{secrets.token_hex(4)}"
        self._objects.test_client().put(f"/{name}").close()
        self.private[name] = private
        return f"hf://buckets/{USER}/{name}"

    def _answer(self, environ, respond):
        body = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
        environ["wsgi.input"] = io.BytesIO(body)
        time.sleep(self.latency)
        path = environ["PATH_INFO"]
        if path.startswith(f"/api/buckets/{USER}/"):
            return self._bucket_info(path.rpartition("/")[2], environ, respond)
        method = environ["REQUEST_METHOD"]
        query = parse_qs(environ["QUERY_STRING"], keep_blank_values=True)
        _, namespace, _, key = (path + "/" * (3 - path.count("/"))).split("/", 3)
        with self._lock:
            self.requests.append((method, path, query))
            quota = "resolvers" if key and method in ("GET", "HEAD") else "api"
            is_served, headers = self._count(quota)
            fault = _fault(environ, namespace, key, query) if is_served else (429, "SlowDown")
            if fault:
                status, code = fault
                respond(f"{status} {code}", [("Content-Type", "application/xml"), *headers])
                return [f"<Error><Code>{code}</Code></Error>".encode()]
            for name in ("PATH_INFO", "RAW_URI", "REQUEST_URI"):
                environ[name] = environ[name].removeprefix(f"/{USER}")
            if method != "PUT":
                environ.pop("HTTP_IF_NONE_MATCH", None)
            return list(self._objects(environ, lambda status, own: respond(status, own + headers)))

    def _count(self, quota):
        """Count a request in its fixed window. Return whether it is served, and its headers."""
        window, seconds = divmod(time.monotonic() - self._began, self.window)
        limit = self.quotas[quota]
        is_served = self.used[quota, window] < limit
        self.used[quota, window] += is_served
        self.refused += not is_served
        left = f"r={limit - self.used[quota, window]};t={math.ceil(self.window - seconds)}"
        headers = [
            ("RateLimit", f'"{quota}";{left}'),
            ("RateLimit-Policy", f'"fixed window";"{quota}";q={limit};w={self.window}'),
        ]
        return is_served, headers if self.states_quota else []

    def _bucket_info(self, name, environ, respond):
        assert "HTTP_AUTHORIZATION" not in environ
        status = self.api_status or (401 if self.private.get(name, True) else 200)
        respond(f"{status} Status", [("Content-Type", "application/json")])
        info = {"id": f"{USER}/{name}", "private": False} if status == 200 else {"error": "no"}
        return [json.dumps(info).encode()]


def _fault(environ, namespace, key, query):
    """The status and the code with which the gateway refuses a request, or None."""
    signature = environ.get("HTTP_AUTHORIZATION", "")
    has_checksum = any(name.startswith("HTTP_X_AMZ_CHECKSUM") for name in environ)
    is_chunked = "aws-chunked" in environ.get("HTTP_CONTENT_ENCODING", "")
    is_listing = environ["REQUEST_METHOD"] == "GET" and not key
    if f"Credential={KEY}/" not in signature:
        return 403, "InvalidAccessKeyId"
    if "/us-east-1/s3/" not in signature:
        return 400, "AuthorizationHeaderMalformed"
    if namespace != USER:
        return 404, "NoSuchBucket"
    if BAD_KEY.search(key) or query.get("delimiter", ["/"]) != ["/"]:
        return 400, "InvalidArgument"
    # A batch of deletions requires a checksum, so clients send one even with "when_required".
    if is_chunked or (has_checksum and "delete" not in query):
        return 501, "NotImplemented"
    if is_listing and query.get("list-type") != ["2"]:
        return 501, "NotImplemented"
    return None
