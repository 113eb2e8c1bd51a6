"""The commands of "Two machines at home", in a network namespace of their own."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.numpy import load_file
from tests.docs.pages import ROOT

ISOLATED = ["unshare", "--map-root-user", "--net", "--pid", "--fork", "--kill-child"]
CREATE = """
import sys, numpy, gradientmail
gradientmail.Session({"weight": numpy.full(2, 7, "float32")}, sys.argv[1]).close()
"""


@pytest.mark.full_size
def test_the_bucket_works_with_its_keys_on_one_port_and_after_a_reboot(tmp_path, monkeypatch):
    if not all(map(shutil.which, ("weed", "socat", "ss", "ip", "unshare"))):
        pytest.skip("needs SeaweedFS, socat and iproute2")
    if subprocess.run([*ISOLATED, "true"], check=False).returncode:
        pytest.skip("may not make namespaces")
    page = (ROOT / "docs/storage.md").read_text("utf-8")
    section = page.split("## Two machines at home")[1].split("\n## ")[0]
    keys, server, doctor, delete = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    doctor = doctor.replace("HOST", "127.0.0.1")
    address = doctor.split()[-1]
    listening = "until ss -ltn | grep -q :8333; do sleep 0.1; done"
    script = f"""
        set -e
        ip link set lo up
        socat TCP-LISTEN:8888,bind=127.0.0.1,fork /dev/null &
        socat TCP-LISTEN:8080,bind=127.0.0.1,fork /dev/null &
        {keys}
        {server.replace("sleep 20", listening)}
        {doctor}
        ss -ltnH > ports
        AWS_SECRET_ACCESS_KEY=wrong {doctor.strip()} > refused 2>&1 || echo "status $?" >> refused
        python -c '{CREATE}' {address}
    """
    rebooted = f"""
        set -e
        ip link set lo up
        {keys}
        {server.partition("sleep 20")[0]}
        {listening}
        until gradientmail export {address} model.safetensors; do sleep 1; done
        {delete}
        ! gradientmail status {address} > deleted
    """
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    subprocess.run([*ISOLATED, "bash", "-c", script], check=True, timeout=250)
    addresses = [line.split()[3] for line in Path("ports").read_text().splitlines()]
    assert [listening for listening in addresses if not listening.startswith("127.0.0.1:")] == [
        "0.0.0.0:9000"
    ]
    assert re.search(r"SignatureDoesNotMatch.*status [12]", Path("refused").read_text(), re.DOTALL)
    assert list(tmp_path.glob("buckets/runs_*.dat"))
    subprocess.run([*ISOLATED, "bash", "-c", rebooted], check=True, timeout=200)
    assert load_file("model.safetensors")["weight"].tolist() == [7, 7]
    assert "no run" in Path("deleted").read_text()
