"""A fake of Google Cloud Storage's XML interface, and of the metadata server that issues tokens."""

import json
import re
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.sax.saxutils import escape

BUCKET = "tests"
TOKEN = "testing-token"
PAGE = 50
"""Keys on a page of a listing."""


class Google(ThreadingHTTPServer):
    """One bucket in memory, served on 127.0.0.1 within a ``with`` block."""

    request_queue_size = 128

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Connection)
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        self.objects = {}
        """By its name, an object's generation and bytes."""
        self.uploads = {}
        """By its id, the parts of an unfinished upload."""
        self.tokens = {TOKEN}
        """Those that are valid."""
        self.token_seconds = 3600
        self.has_preconditions = True
        self.lock = threading.Lock()
        self._numbers = count(1)

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def answer(self, method, target, headers, body):
        """The status, headers and body for a request."""
        parts = urlsplit(target)
        if parts.path.startswith("/computeMetadata/"):
            self.tokens.add(token := f"issued-{next(self._numbers)}")
            issued = {"access_token": token, "expires_in": self.token_seconds}
            return 200, {}, json.dumps(issued).encode()
        if headers.get("Authorization", "").removeprefix("Bearer ") not in self.tokens:
            return _error(401, "AuthenticationRequired")
        bucket, _, name = unquote(parts.path)[1:].partition("/")
        query = dict(parse_qsl(parts.query, keep_blank_values=True))
        if bucket != BUCKET:
            return _error(404, "NoSuchBucket")
        if not name:
            return self._list(query)
        if "uploads" in query or "uploadId" in query:
            return self._upload(method, name, query, body)
        if method == "PUT":
            wanted = headers["x-goog-if-generation-match"]
            now = self.objects.get(name, (0,))[0]
            if self.has_preconditions and wanted not in (None, str(now)):
                return _error(412, "PreconditionFailed")
            return 200, self._write(name, body), b""
        if name not in self.objects:
            return _error(404, "NoSuchKey")
        if method == "DELETE":
            del self.objects[name]
            return 204, {}, b""
        return self._read(name, headers["Range"])

    def _write(self, name, data):
        self.objects[name] = (generation := next(self._numbers)), data
        return _described(generation)

    def _read(self, name, span):
        generation, data = self.objects[name]
        if span is None:
            return 200, _described(generation), data
        first, last = map(int, re.fullmatch(r"bytes=(\d+)-(\d+)", span).groups())
        if not (piece := data[first : last + 1]):
            return _error(416, "InvalidRange")
        where = {"Content-Range": f"bytes {first}-{first + len(piece) - 1}/{len(data)}"}
        return 206, _described(generation) | where, piece

    def _list(self, query):
        after = query.get("continuation-token") or query.get("start-after", "")
        names = sorted(x for x in self.objects if x.startswith(query.get("prefix", "")))
        if "delimiter" in query:
            return self._list_folders(names, query.get("prefix", ""))
        names = [name for name in names if name > after]
        page = "".join(
            f"<Contents><Key>{escape(name)}</Key><Size>{len(self.objects[name][1])}</Size>"
            "<LastModified>2024-01-01T00:00:00Z</LastModified></Contents>"
            for name in names[:PAGE]
        )
        if names[PAGE:]:
            page += f"<NextContinuationToken>{escape(names[PAGE - 1])}</NextContinuationToken>"
        return 200, {}, f"<ListBucketResult>{page}</ListBucketResult>".encode()

    def _list_folders(self, names, prefix):
        below = (name.removeprefix(prefix).partition("/") for name in names)
        folders = sorted({f"{prefix}{folder}/" for folder, slash, _ in below if slash})
        page = "".join(
            f"<CommonPrefixes><Prefix>{escape(folder)}</Prefix></CommonPrefixes>"
            for folder in folders
        )
        return 200, {}, f"<ListBucketResult>{page}</ListBucketResult>".encode()

    def _upload(self, method, name, query, body):
        """As at Google, an upload in parts has no preconditions."""
        if "uploads" in query:
            self.uploads[upload := str(next(self._numbers))] = {}
            return 200, {}, f"<Result><UploadId>{upload}</UploadId></Result>".encode()
        if query["uploadId"] not in self.uploads:
            return _error(404, "NoSuchUpload")
        if method == "PUT":
            self.uploads[query["uploadId"]][query["partNumber"]] = body
            return 200, {"ETag": '"part"'}, b""
        parts = self.uploads.pop(query["uploadId"])
        if method == "DELETE":
            return 204, {}, b""
        numbers = re.findall(r"<PartNumber>(\d+)<", body.decode())
        headers = self._write(name, b"".join(parts[number] for number in numbers))
        return 200, headers, f"<Result><ETag>{headers['ETag']}</ETag></Result>".encode()


def _described(generation):
    return {
        "ETag": f'"{generation}"',
        "x-goog-generation": generation,
        "Last-Modified": "Mon, 01 Jan 2024 00:00:00 GMT",
    }


def _error(status, code):
    return status, {}, f"<Error><Code>{code}</Code></Error>".encode()


class _Connection(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        with suppress(ConnectionError):  # clients are killed
            super().handle()

    def do_GET(self):
        body = self.rfile.read(length := int(self.headers.get("Content-Length", 0)))
        if len(body) < length:
            raise ConnectionError
        with self.server.lock:
            status, headers, data = self.server.answer(self.command, self.path, self.headers, body)
        self.send_response_only(status)
        for name, value in {**headers, "Content-Length": len(data)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)

    do_PUT = do_POST = do_DELETE = do_GET

    def log_message(self, *_):
        pass
