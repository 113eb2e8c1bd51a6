"""Over TLS, the refusals of a store or a proxy come as errors of the connection."""

import asyncio
import shutil
import socket
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from botocore.exceptions import SSLError

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.s3.errors import translate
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

    def do_CONNECT(self):
        self.send_error(self.server.status)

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


@pytest.mark.parametrize(
    ("status", "error", "words"),
    [
        (403, MailboxRefused, "the proxy answered 403.*NO_PROXY"),
        (407, MailboxRefused, "the proxy answered 407.*NO_PROXY"),
        (503, MailboxUnavailable, "the proxy answered 503"),
    ],
)
def test_a_proxy_that_opens_no_tunnel(status, error, words, monkeypatch):
    with HTTPServer(("127.0.0.1", 0), Refusing) as proxy:
        proxy.status = status
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("https_proxy", f"http://me:secret@127.0.0.1:{proxy.server_port}")
        threading.Thread(target=proxy.handle_request, daemon=True).start()
        box = S3Mailbox("tests", "p", endpoint_url="https://127.0.0.1:9", region="us-east-1")
        with pytest.raises(error, match=words) as caught:
            asyncio.run(box.get("key"))
    assert "secret" not in str(caught.value)


def test_a_certificate_for_another_name_is_refused(server, monkeypatch):
    monkeypatch.setenv("no_proxy", "localhost")
    endpoint = f"https://localhost:{server.server_port}"
    box = S3Mailbox("tests", "p", endpoint_url=endpoint, region="us-east-1")
    with pytest.raises(MailboxRefused, match="certificate is for another host name"):
        asyncio.run(box.get("key"))


@pytest.mark.parametrize(
    ("alert", "words"),
    [
        (ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME, "does not serve this host name"),
        (ssl.ALERT_DESCRIPTION_PROTOCOL_VERSION, "no version of TLS in common"),
    ],
)
def test_a_rejected_handshake_is_refused(server, alert, words):
    server.socket.context.sni_callback = lambda *_: alert
    endpoint = f"https://127.0.0.1:{server.server_port}"
    box = S3Mailbox("tests", "p", endpoint_url=endpoint, region="us-east-1")
    with pytest.raises(MailboxRefused, match=words):
        asyncio.run(box.get("key"))
    box._here().requests._answered = True  # a server that is being reconfigured during a run
    with pytest.raises(MailboxUnavailable, match=words):
        asyncio.run(box.get("key"))


@pytest.mark.parametrize("answers", [True, False])
def test_a_plain_proxy_that_is_addressed_with_https(answers, monkeypatch):
    def serve():
        with listener.accept()[0] as connection:
            connection.recv(2**16)
            if answers:
                connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("https_proxy", f"https://127.0.0.1:{listener.getsockname()[1]}")
        threading.Thread(target=serve, daemon=True).start()
        box = S3Mailbox("tests", "p", endpoint_url="https://127.0.0.1:9", region="us-east-1")
        error = MailboxRefused if answers else MailboxUnavailable
        with pytest.raises(error, match=r"HTTPS_PROXY.* http://"):
            asyncio.run(box.get("key"))


@pytest.mark.parametrize("said", ["certificate has expired", "certificate is not yet valid"])
def test_a_certificate_outside_its_dates(said):
    cause = f"[SSL: CERTIFICATE_VERIFY_FAILED] certificate verify failed: {said} (_ssl.c:1000)"
    error = translate(SSLError(endpoint_url="https://x", error=cause), "getting", answered=False)
    assert isinstance(error, MailboxRefused)
    assert str(error).endswith("renew it, or set this machine's clock")


def test_a_gateway_may_ignore_expect(server):
    class Ignoring(Refusing):
        def handle_expect_100(self):
            return True

        def do_PUT(self):
            sizes.append(len(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(200)
            self.send_header("Connection", "close")
            self.end_headers()

    server.RequestHandlerClass, sizes = Ignoring, []
    server.socket.context.minimum_version = ssl.TLSVersion.TLSv1_3  # which sends tickets unasked
    endpoint = f"https://127.0.0.1:{server.server_port}"
    box = S3Mailbox("tests", "p", endpoint_url=endpoint, region="us-east-1")
    box._here().proved = True
    assert asyncio.run(box.put_if_absent("key", bytes(2**21)))
    assert sizes == [2**21]
