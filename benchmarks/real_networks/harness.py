"""What the benchmarks on a shaped network share: the store, the nodes' variables, and failures."""

import contextlib
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Sequence
from pathlib import Path

from real_networks.methods import BUCKET
from real_networks.network import DEVICE, HUB, Network, NoNetworkError

ROOT = Path(__file__).resolve().parents[2]
OUR_PATH = f"{ROOT}/src:{ROOT}/benchmarks"
sys.path.insert(0, str(ROOT))
from tests.mailbox.s3 import servers  # noqa: E402

CREDENTIALS = {
    "AWS_ACCESS_KEY_ID": servers.KEY,
    "AWS_SECRET_ACCESS_KEY": servers.SECRET,
    "AWS_DEFAULT_REGION": servers.REGION,
    "AWS_EC2_METADATA_DISABLED": "true",
}
TIMEOUT_SECONDS = 300.0
"""How long a case may take beyond its training."""
NO_NETWORK = 77
"""The exit code where namespaces cannot be made."""

MAKE_BUCKET = """
import pathlib, sys, time
from botocore.exceptions import BotoCoreError, ClientError
from tests.mailbox.s3 import servers
while True:
    try:
        for key in ("first", "second"):
            servers.client(sys.argv[1]).put_object(Bucket=sys.argv[2], Key=key, Body=b"write")
            time.sleep(0.5)
        break
    except (BotoCoreError, ClientError) as error:
        print(error, flush=True)
        time.sleep(0.2)
pathlib.Path("bucket").touch()
time.sleep(60)
"""
"""Runs in a node's namespace. The first write makes the bucket. SeaweedFS holds the second until it
has all its volumes, 15 s after its start, and that wait must not count as joining."""


class CaseError(Exception):
    """A process ended too early, or never finished."""


def wait_for(files: Sequence[Path], net: Network, seconds: float) -> None:
    """Wait until the files exist. Raises ``CaseError`` with the ends of the logs beside them."""
    deadline = time.monotonic() + seconds
    while not all(file.exists() for file in files):
        ended = [place for place, process in net.started.items() if process.poll() is not None]
        if ended or time.monotonic() > deadline:
            reason = f"process {ended[0]} ended" if ended else f"no result in {seconds:g} s"
            logs = sorted(files[0].parent.glob("*.log"))
            ends = [f"{log.name}: {log.read_text('utf-8', 'replace')[-2000:]}" for log in logs]
            raise CaseError("\n".join([reason, *ends]))
        time.sleep(0.2)


@contextlib.contextmanager
def store(net: Network) -> Generator[int]:
    """Run SeaweedFS in the hub; its S3 port, once it has the bucket."""
    ports = servers.seaweedfs_ports()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        options = {
            **ports,
            "dir": folder,
            "ip": HUB,
            "master.telemetry": "false",
            "master.volumeSizeLimitMB": 512,
            "volume.max": 60,
        }
        server = [servers.weed(), "-logtostderr", "server", "-s3"]
        server += [f"-{option}={value}" for option, value in options.items()]
        client = [sys.executable, "-c", MAKE_BUCKET, f"http://{HUB}:{ports['s3.port']}", BUCKET]
        try:
            net.start("hub", server, CREDENTIALS, folder / "store.log")
            net.start(0, client, CREDENTIALS | {"PYTHONPATH": str(ROOT)}, folder / "bucket.log")
            wait_for([folder / "bucket"], net, TIMEOUT_SECONDS)
            net.stop(0)
            yield ports["s3.port"]
        finally:
            net.stop("hub")
            for port in ports.values():
                for socket_file in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                    socket_file.unlink(missing_ok=True)


def node_environment(folder: Path, s3_port: int | None) -> dict[str, str]:
    """The variables of a node that computes on one thread and keeps its files in a folder."""
    environment = CREDENTIALS | {
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": DEVICE,
        "PYTHONPATH": OUR_PATH,
        "TMPDIR": str(folder),
    }
    if s3_port:
        environment["AWS_ENDPOINT_URL"] = f"http://{HUB}:{s3_port}"
    return environment


def show_logs(folder: Path) -> None:
    """Print what the processes in a folder have written."""
    for log in sorted(folder.glob("*.log")):
        print(log.name, log.read_text("utf-8", "replace"), sep="\n", file=sys.stderr)


def positive(text: str) -> int:
    """A whole number over 0."""
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def exit_code_of(benchmark: Callable[[], int]) -> int:
    """Run a benchmark that makes namespaces, and explain its usual failures."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the namespaces are removed
    try:
        return benchmark()
    except NoNetworkError as error:
        print(f"This benchmark needs Linux, root and network namespaces. {error}", file=sys.stderr)
        return NO_NETWORK
    except (CaseError, ValueError) as error:
        print(error, file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
