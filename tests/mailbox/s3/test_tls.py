"""A store behind TLS."""

import shutil
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from tests.mailbox.s3.boxes import get, mailbox, put

from gradientmail import MailboxRefused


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


@pytest.fixture
def secure(tmp_path):
    """The endpoint of a server with the certificate ``cert.pem``."""
    if shutil.which("openssl") is None:
        pytest.skip("needs openssl")
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout key.pem "
        "-out cert.pem -subj /CN=x -addext subjectAltName=IP:127.0.0.1"
    )
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
    with HTTPServer(("127.0.0.1", 0), Full) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"https://127.0.0.1:{server.server_port}"
        server.shutdown()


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
