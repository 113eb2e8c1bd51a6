"""Makes the blocking requests of ``CloudMailbox`` through obstore, a client for cloud storage.

obstore's coroutines would call into Python from its own threads, also while the interpreter ends.
"""

import re
import threading
from collections.abc import Callable, Container, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, Literal

from gradientmail.errors import MissingExtra
from gradientmail.mailbox.bucket import Bucket, Content
from gradientmail.mailbox.cloud.azure import azure_options
from gradientmail.mailbox.cloud.errors import STATUS, CloudFailure
from gradientmail.mailbox.parts import named_hash
from gradientmail.mailbox.url_text import url_of
from gradientmail.utils.lanes import Lanes

SILENT_SECONDS = 30
"""A request fails after this many seconds without an answer, unless it uploads a large object."""
UPLOAD_SECONDS = (120, 480, 1800)
"""The timeouts of a large upload's requests. Only slow uploads get more than the first."""
UPLOAD_RETRIES = 6
"""obstore repeats the requests of large uploads, since the caller's retry would start over."""
FILL_BYTES = 2**21
"""Bytes read at a time. Each read waits for the GIL."""
NO_OBJECT = re.compile(r"NoSuchKey|BlobNotFound|blob does not exist")
"""Matches a 404 that concerns the object. Another may concern the bucket, or come from a proxy."""


@dataclass(frozen=True, slots=True)
class Address:
    """The location of a run in a Google Cloud Storage bucket or an Azure container."""

    scheme: Literal["gs", "az"]
    bucket: str
    prefix: str
    account: str | None = None
    endpoint: str | None = None

    def __str__(self) -> str:
        options = {"account": self.account, "endpoint": self.endpoint}
        return url_of(f"{self.scheme}://{self.bucket}/", self.prefix, options)

    def connect(self, upload_seconds: float = 0) -> Any:
        """A new store, with the credentials that obstore finds now."""
        from obstore.store import AzureStore, GCSStore

        client_options: dict[str, Any] = {"timeout": f"{upload_seconds or UPLOAD_SECONDS[-1]}s"}
        if not upload_seconds:  # this timeout also counts the time in which a body is sent
            client_options["read_timeout"] = f"{SILENT_SECONDS}s"
        arguments = azure_options(self.account) if self.scheme == "az" else {}
        endpoint = self.endpoint or arguments.get("endpoint")
        if endpoint:
            client_options["allow_http"] = endpoint.lower().startswith("http:")
            arguments["endpoint" if self.scheme == "az" else "base_url"] = endpoint.rstrip("/")
        retry = {"max_retries": UPLOAD_RETRIES if upload_seconds else 0}
        arguments |= {
            "prefix": self.prefix,
            "client_options": client_options,
            "retry_config": retry,
        }
        store_class = AzureStore if self.scheme == "az" else GCSStore
        return store_class(
            self.bucket, **{name: value for name, value in arguments.items() if value}
        )


class CloudBucket(Bucket):
    """Makes blocking requests to one store of obstore."""

    def __init__(self, store: Any, lanes: Lanes) -> None:
        """``store`` is an ``Address`` or a store of obstore. Nothing is sent yet."""
        try:
            from obstore.exceptions import BaseError
            from obstore.store import ObjectStore
        except ImportError as error:
            raise MissingExtra("cloud", "obstore") from error
        if not isinstance(store, Address | ObjectStore):
            raise TypeError("pass a store of obstore.store; open_mailbox takes a URL")
        super().__init__(str(store), "", lanes)
        self._store = store
        self._errors = (BaseError, OSError, NotImplementedError)
        self._connected: dict[float, Any] = {}
        self._lock = threading.Lock()
        self._answered = False

    def put(self, name: str, body: bytes, *, bulk: bool = False) -> bool:
        """Create an object in one request, the only kind of upload that takes a condition."""
        doing = f"putting {name!r}"
        with self._timed(len(body), UPLOAD_SECONDS) if bulk else nullcontext(0) as seconds:
            answer = self._call(
                doing,
                lambda store: store.put(name, body, mode="create"),
                expected=(409, 412),
                upload_seconds=seconds,
            )
        if not isinstance(answer, CloudFailure):
            return True
        if self.exists(name):  # 409 has other meanings too
            return False
        raise self._error(doing, answer)

    def upload(self, name: str, parts: Iterator[bytes], part_bytes: int, width: int) -> None:
        """Write an object in parts, ``width`` at a time. If ``parts`` raises, none appears."""
        with self._timed(part_bytes * width, UPLOAD_SECONDS) as seconds:
            self._call(
                f"putting {name!r}",
                lambda store: store.put(name, parts, chunk_size=part_bytes, max_concurrency=width),
                upload_seconds=seconds,
            )

    def open(self, name: str, start: int, stop: int) -> Content | None:
        """Request a range of a payload, or all of another object; None if it is missing."""
        doing = f"getting {name!r}"
        options = {"range": (start, stop)} if named_hash(name) else None
        answer = self._call(
            doing, lambda store: store.get(name, options=options), expected=(404, 416)
        )
        if not isinstance(answer, CloudFailure):
            _, end = answer.range
            meta = answer.meta
            return Content(_chunks(answer), end, meta["size"], meta["e_tag"] or "")
        if answer.status == 416:  # past the object's end
            return Content(_chunks(None), stop=0, total=0)
        self._note_missing(doing, name, answer)
        return None

    def fill(self, name: str, found: Content, view: memoryview) -> None:
        """Read an answer's body into ``view``, which has the same length."""
        done = 0
        reason = "the answer ended"
        try:
            for chunk in found.body:
                view[done : done + len(chunk)] = chunk
                done += len(chunk)
        except self._errors as error:
            reason = CloudFailure.of(error).words
        if done < view.nbytes:
            raise self._cut_short(name, done, view.nbytes, reason)

    def list_names(self, prefix: str, start_after: str = "") -> list[str]:
        """The names below the folder of ``prefix``. A store may ignore ``start_after``."""
        folder = prefix.rpartition("/")[0]
        found = self._call(
            f"listing {folder!r}",
            lambda store: store.list(folder or None, offset=start_after or None).collect(),
        )
        return [entry["path"] for entry in found]

    def list_folders(self, folder: str) -> list[str]:
        """The paths of the folders directly in ``folder``, in any order."""
        found = self._call(
            f"listing {folder!r}", lambda store: store.list_with_delimiter(folder or None)
        )
        return found["common_prefixes"]

    def delete(self, name: str) -> None:
        """Remove an object, if it exists. obstore's batches end at the first missing one."""
        doing = f"deleting {name!r}"
        answer = self._call(doing, lambda store: store.delete(name), expected=(404,))
        if isinstance(answer, CloudFailure):
            self._note_missing(doing, name, answer)

    def _note_missing(self, doing: str, name: str, failure: CloudFailure) -> None:
        """A server's 404 must name the object as missing, or else a listing must agree."""
        if STATUS.search(failure.words) and not NO_OBJECT.search(failure.words):
            self._confirm_missing(doing, name, failure.words)
        self._answered = True

    def _call(
        self,
        doing: str,
        request: Callable[[Any], Any],
        expected: Container[int] = (),
        upload_seconds: float = 0,
    ) -> Any:
        """Return the result of ``request(store)``, or a ``CloudFailure`` that is ``expected``."""
        store = self._connect(upload_seconds)
        try:
            answer = request(store)
        except self._errors as error:
            failure = CloudFailure.of(error)
        else:
            self._answered = True
            return answer
        if failure.status in (401, 403):
            self._connected = {}  # the next request looks for credentials again
        if failure.status not in expected:
            raise self._error(doing, failure)
        return failure

    def _connect(self, upload_seconds: float) -> Any:
        if not isinstance(self._store, Address):
            return self._store
        with self._lock:
            connected = self._connected
            try:
                if upload_seconds not in connected:
                    connected[upload_seconds] = self._store.connect(upload_seconds)
                return connected[upload_seconds]
            except self._errors as error:
                failure = CloudFailure(401, CloudFailure.of(error).words)
        raise self._error("opening", failure)  # without a context, which may quote a key

    def _error(self, doing: str, failure: CloudFailure) -> Exception:
        return failure.error(f"{doing} in {self.where}", answered=self._answered)


def _chunks(answer: Any) -> Iterator[bytes]:
    """The body of ``answer``, if there is one. Closing the generator drops the connection."""
    if answer is not None:
        yield from filter(None, answer.stream(FILL_BYTES))
