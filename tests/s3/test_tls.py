"""A store may refuse an upload, and close the connection without reading the body."""

import asyncio
import shutil
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.s3.store import S3Mailbox

REFUSAL = b"<Error><Code>XMinioAdminBucketQuotaExceeded</Code><Message>Full</Message></Error>"


class Refusing(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize, disable_nagle_algorithm = -1, True

    def do_PUT(self):
        self.wfile.flush()  # "100 Continue"
        self.close_connection = True
        if self.server.answers:
            self.send_response(400)
            self.send_header("Content-Length", str(len(REFUSAL)))
            self.end_headers()
            self.wfile.write(REFUSAL)

    def log_message(self, *_):
        pass


@pytest.fixture
def server(tmp_path, monkeypatch):
    if shutil.which("openssl") is None:
        pytest.skip("needs openssl")
    command = (
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=x "
        "-addext subjectAltName=IP:127.0.0.1"
    )
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "cert.pem"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
    with HTTPServer(("127.0.0.1", 0), Refusing) as running:
        running.socket = context.wrap_socket(running.socket, server_side=True)
        threading.Thread(target=running.serve_forever, args=(0.01,), daemon=True).start()
        yield running
        running.shutdown()


@pytest.mark.parametrize(
    ("answers", "error", "words"),
    [(True, MailboxRefused, "quota is used up"), (False, MailboxUnavailable, "putting")],
)
def test_an_early_answer_is_read(server, answers, error, words):
    server.answers = answers
    endpoint = f"https://127.0.0.1:{server.server_port}"
    box = S3Mailbox("tests", "p", endpoint_url=endpoint, region="us-east-1")
    box._here().proved = True
    with pytest.raises(error, match=words):
        asyncio.run(box.put_if_absent("key", bytes(30 * 2**20)))
