"""Azurite, Microsoft's emulator of Azure Storage, as a process that the tests start and end."""

import base64
import contextlib
import hmac
import os
import shutil
import subprocess
import urllib.request
from email.utils import formatdate

import pytest
from tests.mailbox.s3.servers import await_answer, die_with_parent, free_ports

ACCOUNT = "account"
CONTAINER = "tests"
KEY = base64.b64encode(b"testing-secret").decode()


@contextlib.contextmanager
def running(folder):
    """Run Azurite with the container ``tests``; its address. Without it, the test is skipped."""
    program = shutil.which("azurite-blob")
    if program is None or shutil.which("node") is None:
        pytest.skip("Azurite is not installed: it needs Node.js, and `npm install -g azurite`")
    [port] = free_ports(1)
    log = folder / "log.txt"
    options = ["--disableTelemetry", "--inMemoryPersistence", "--skipApiVersionCheck", "--silent"]
    with log.open("wb") as output:
        process = subprocess.Popen(
            [program, "--blobHost", "127.0.0.1", "--blobPort", str(port), *options],
            stdout=output,
            stderr=output,
            cwd=folder,
            env=os.environ | {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{KEY}"},
            preexec_fn=die_with_parent,  # noqa: PLW1509 - it only asks the kernel for something
        )
    try:
        address = f"http://127.0.0.1:{port}"
        await_answer(address, process, log)
        _make_container(address)
        yield address
    finally:
        process.kill()
        process.wait()


def _make_container(address):
    """Send the one request that obstore lacks, signed with the shared key."""
    path = f"/{ACCOUNT}/{CONTAINER}"
    headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
    named = [f"{name}:{value}" for name, value in headers.items()]
    text = "\n".join(["PUT", *[""] * 11, *named, f"/{ACCOUNT}{path}", "restype:container"])
    signature = base64.b64encode(hmac.digest(base64.b64decode(KEY), text.encode(), "sha256"))
    headers["Authorization"] = f"SharedKey {ACCOUNT}:{signature.decode()}"
    url = f"{address}{path}?restype=container"
    urllib.request.urlopen(urllib.request.Request(url, headers=headers, method="PUT")).close()
