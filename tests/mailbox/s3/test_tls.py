"""A store behind TLS, or behind a proxy that the environment names."""

import select
import shutil
import socket
import ssl
import subprocess
import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from tests.mailbox.s3.boxes import get, mailbox, put

from gradientmail import MailboxRefused, MailboxUnavailable


class Full(BaseHTTPRequestHandler):
    """Holds nothing, takes small objects, and refuses large ones at their headers."""

    protocol_version = "HTTP/1.1"

    def handle_expect_100(self):
        if int(self.headers["Content-Length"]) < 2**20:
            return super().handle_expect_100()
        self.answer(400, b"<Error><Code>QuotaExceeded</Code></Error>")
        return False

    def do_PUT(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.answer(200)

    def do_GET(self):
        self.answer(404, b"<Error><Code>NoSuchKey</Code></Error>")

    do_DELETE = do_GET

    def answer(self, status, body=b""):
        self.send_response(status)
        for name, value in {"Content-Length": len(body), "ETag": 1, "Connection": "close"}.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Tunnel(Full):
    """A proxy that wants a password. It opens tunnels, and answers plain requests itself."""

    def is_allowed(self):
        return self.headers["Proxy-Authorization"] == "Basic bWU6aHVudGVyMg=="  # me:hunter2

    def do_GET(self):
        if self.is_allowed() and self.path == "http://127.0.0.1:1/tests/run/a":
            super().do_GET()
        else:
            self.answer(407)

    def do_CONNECT(self):
        if not self.is_allowed():
            self.answer(407)
            return
        self.close_connection = True
        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
        port = int(self.path.removeprefix("127.0.0.1:"))
        with socket.create_connection(("127.0.0.1", port)) as store, suppress(OSError):
            other = {store: self.connection, self.connection: store}
            while data := (ready := select.select(other, [], [])[0][0]).recv(2**16):
                other[ready].sendall(data)


@contextmanager
def serving(behaviour, context):
    with HTTPServer(("127.0.0.1", 0), behaviour) as server:
        if context:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture
def context(tmp_path):
    """A server's context, with the certificate ``cert.pem``."""
    if shutil.which("openssl") is None:
        pytest.skip("needs openssl")
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout key.pem "
        "-out cert.pem -subj /CN=x -addext subjectAltName=IP:127.0.0.1"
    )
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
    return context


@pytest.fixture
def secure(context):
    """The endpoint of a server with that certificate."""
    with serving(Full, context) as address:
        yield f"https://{address}"


# botocore does not verify the certificate of a proxy in front of an http:// store.
@pytest.mark.filterwarnings("ignore:Unverified HTTPS request")
@pytest.mark.parametrize("to_proxy", ["http", "https"])
@pytest.mark.parametrize("to_store", ["http", "https"])
def test_requests_go_through_a_proxy(secure, context, tmp_path, monkeypatch, to_proxy, to_store):
    monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(tmp_path / "cert.pem"))
    monkeypatch.setenv("no_proxy", "")
    endpoint = secure if to_store == "https" else "http://127.0.0.1:1"
    with serving(Tunnel, context if to_proxy == "https" else None) as address:
        monkeypatch.setenv(f"{to_store}_proxy", f"{to_proxy}://me:hunter2@{address}")
        assert get(mailbox(endpoint, "run"), "a") is None
        monkeypatch.setenv(f"{to_store}_proxy", f"{to_proxy}://me:hunter3@{address}")
        with pytest.raises((MailboxRefused, MailboxUnavailable), match=r"407|proxy") as caught:
            get(mailbox(endpoint, "run"), "a")
        assert "hunter3" not in str(caught.value)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        assert get(mailbox(secure, "run"), "a") is None


def test_an_invalid_proxy_is_named_without_its_password(monkeypatch):
    monkeypatch.setenv("no_proxy", "")
    monkeypatch.setenv("http_proxy", "http://me:hunter2@127.0.0.1:99999")
    with pytest.raises(MailboxUnavailable, match="99999") as caught:
        get(mailbox("http://127.0.0.1:1", "run"), "a")
    assert "hunter2" not in str(caught.value)


def test_a_missing_file_of_authorities_is_refused(secure, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "missing.pem"))
    with pytest.raises(MailboxRefused, match=r"No such file.*AWS_CA_BUNDLE"):
        get(mailbox(secure, "run"), "a")


def test_a_certificate_for_another_name_is_refused(secure, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "cert.pem"))
    with pytest.raises(MailboxRefused, match="match"):
        get(mailbox(secure.replace("127.0.0.1", "localhost"), "run"), "a")


def test_a_refusal_before_the_end_of_an_upload_is_read(secure, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "cert.pem"))
    box = mailbox(secure, "run", allow_overwrites=True)
    assert put(box, "small", bytes(100_000))
    with pytest.raises(MailboxRefused, match="QuotaExceeded"):
        put(box, "large", bytes(8 * 2**20))


def test_a_certificate_that_is_not_trusted_is_refused(secure):
    with pytest.raises(MailboxRefused, match="AWS_CA_BUNDLE"):
        get(mailbox(secure, "run"), "a")


def test_a_server_without_tls_is_refused(moto):
    with pytest.raises(MailboxRefused, match="scheme"):
        get(mailbox(moto.replace("http:", "https:"), "run"), "a")
