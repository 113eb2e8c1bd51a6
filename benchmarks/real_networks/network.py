"""Network namespaces with shaped links around a hub. Linux, as root.

No namespace has a route to the host or beyond it.
"""

import contextlib
import os
import signal
import socket
import subprocess
import time
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

HUB = "10.77.0.254"
"""The address of the namespace that holds the switch and the store. It has no limit of its own."""
DEVICE = "link0"
"""The name of a node's network interface."""


class NoNetworkError(Exception):
    """This machine, or this user, cannot make namespaces with shaped links."""


def address(rank: int) -> str:
    """The IP address of a node."""
    return f"10.77.0.{rank + 1}"


def use_address_as_host_name(rank: int) -> None:
    """Give this process a host name of its own, by which the other nodes can reach it."""
    os.unshare(os.CLONE_NEWUTS)
    socket.sethostname(address(rank))


@dataclass
class Network:
    """A hub and its nodes. A place is a node's rank, ``"hub"``, or ``"merge"``, in the hub."""

    nodes: int
    started: dict[int | str, subprocess.Popen[bytes]] = field(default_factory=dict)

    def name(self, place: int | str) -> str:
        """The name of a place's namespace."""
        return f"gradientmail-{os.getpid()}-{'hub' if place == 'merge' else place}"

    def shape(self, up: float, down: float, *, is_miniature: bool = False) -> None:
        """Limit what every node sends and receives to so many Mbit/s.

        A link that ``is_miniature`` is so slow that single packets matter. It allows no burst of
        more than two, and its queue drops none.
        """
        for rank in range(self.nodes):
            for place, device, mbit in (rank, DEVICE, up), ("hub", f"port{rank}", down):
                usual = f"burst {max(64, mbit)}kb latency 100ms"
                queue = "burst 3200 limit 10mb" if is_miniature else usual
                limit = f"root tbf rate {mbit:f}mbit {queue}"
                _run(f"tc -n {self.name(place)} qdisc replace dev {device} {limit}")

    def start(
        self, place: int | str, command: Sequence[str], environment: Mapping[str, str], log: Path
    ) -> subprocess.Popen[bytes]:
        """Start the one process of a place. It inherits no variable but ``PATH``."""
        with log.open("wb") as output:
            self.started[place] = subprocess.Popen(
                ["ip", "netns", "exec", self.name(place), *command],
                env={"PATH": os.environ["PATH"], "HOME": str(log.parent), **environment},
                cwd=log.parent,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                process_group=0,
            )
        return self.started[place]

    def stop(self, place: int | str) -> None:
        """Kill the process of a place, if it has one, and its children."""
        if process := self.started.pop(place, None):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@contextlib.contextmanager
def network(nodes: int) -> Generator[Network]:
    """Make the namespaces, and remove them and their processes at the end."""
    made = Network(nodes)
    hub = made.name("hub")
    with contextlib.ExitStack() as stack:
        for place in ("hub", *range(nodes)):
            _run(f"ip netns add {made.name(place)}")
            stack.callback(_run, f"ip netns delete {made.name(place)}")
            stack.callback(made.stop, place)
            _run(f"ip -n {made.name(place)} link set lo up")
        _run(f"ip -n {hub} link add name switch up type bridge")
        _run(f"ip -n {hub} address add {HUB}/24 dev switch")
        for rank in range(nodes):
            node = made.name(rank)
            _run(f"ip -n {hub} link add name port{rank} type veth peer name {DEVICE} netns {node}")
            _run(f"ip -n {hub} link set dev port{rank} master switch up")
            _run(f"ip -n {node} address add {address(rank)}/24 dev {DEVICE}")
            _run(f"ip -n {node} link set dev {DEVICE} up")
        yield made


def _run(command: str) -> None:
    try:
        subprocess.run(command.split(), check=True, capture_output=True, text=True)
    except FileNotFoundError as error:
        raise NoNetworkError(f"{error.filename} is missing: install iproute2") from None
    except subprocess.CalledProcessError as error:
        raise NoNetworkError(f"`{command}` failed: {error.stderr.strip()}") from None


def publish(name: str, text: str) -> None:
    """Write a file that others see whole or not at all."""
    draft = Path(f"{name}.draft")
    draft.write_text(text, "utf-8")
    draft.replace(name)


def wait_for(name: str) -> str:
    """The text of a file, once another node has published it."""
    while not Path(name).exists():
        time.sleep(0.02)
    return Path(name).read_text("utf-8")
