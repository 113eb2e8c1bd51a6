"""Starts the user's ``ssh``, and reads from its last words why it has ended.

That program knows the user's configuration, keys, agent, known hosts and jump hosts. It also
encrypts in a process of its own, where it does not compete for the interpreter's lock.
"""

import re
import shlex
import shutil
import socket
import subprocess
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass

from gradientmail.errors import GradientMailError, MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.ssh.address import SshAddress
from gradientmail.runtime.fork_safety import lock_over_forks

OPTIONS = (
    "BatchMode=yes",  # asks nothing, so an unknown host key is refused
    "ConnectTimeout=20",
    "ServerAliveInterval=15",  # a silent link counts as dropped after a minute
    "ServerAliveCountMax=3",
    "ControlPath=none",  # the options above do not reach a connection that the user shares
    "LogLevel=INFO",  # its last words tell a refusal from an outage
    # What a host's entry may ask for the sake of a terminal:
    "ClearAllForwardings=yes",
    "ForwardAgent=no",
    "ForwardX11=no",
    "PermitLocalCommand=no",
    "RemoteCommand=none",
    "RequestTTY=no",
)
"""The options that override the user's configuration."""
REFUSALS = {
    "Host key verification failed": "run `{ssh}` once on this machine, and check the host's key",
    r"Permission denied \(|Too many authentication failures": (
        "`{ssh}` must log in without asking: install a key with ssh-copy-id, and give it to "
        "ssh-add or name it as IdentityFile in ~/.ssh/config"
    ),
    "subsystem request failed": "the host's sshd_config needs `Subsystem sftp internal-sftp`",
    "bad configuration option|Bad owner or permissions|Unable to negotiate": "try `{ssh}`",
}
"""The words of ssh for failures that a retry does not mend, and the advice for each."""
BUFFER_BYTES = 2**20
"""Beside a busy loop, a thread waits 5 ms for the interpreter after each system call. So one call
must move many bytes."""
EXIT_SECONDS = 2.0
LAST_LINES = 4
"""So many lines of ssh hold the reason for its end, also behind a jump host."""

_starting = lock_over_forks()
"""A child that is forked during a start would keep ssh's ends of the pipes open."""


@dataclass(frozen=True, slots=True)
class Failure:
    """Why a connection has ended. Each caller gets an error of its own from it."""

    kind: type[GradientMailError]
    message: str


class SshProgram:
    """A running ``ssh``, whose ``socket`` leads to the host's SFTP server."""

    def __init__(self, address: SshAddress) -> None:
        """Start it, without waiting for the login."""
        program = shutil.which("ssh")
        if program is None:
            raise MailboxRefused(f"{address} needs the program ssh: install openssh-client")
        options = [f"-o{option}" for option in OPTIONS]
        # The ssh for a jump host gets no options. It cannot ask without a terminal or a dialog.
        command = ["/usr/bin/env", "SSH_ASKPASS_REQUIRE=never", program, *options]
        command += ["-s", *address.arguments, "sftp"]
        self._address = address
        with ExitStack() as on_failure:
            self._words = on_failure.enter_context(tempfile.TemporaryFile())
            with _starting:
                self.socket, theirs = socket.socketpair()
                on_failure.enter_context(self.socket)
                with theirs:
                    for end in (self.socket, theirs):
                        end.setblocking(True)
                        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
                        end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
                    # In its own session it also outlives Ctrl-C, after which a node still uploads.
                    self._process = subprocess.Popen(  # noqa: S603
                        command,
                        stdin=theirs.fileno(),
                        stdout=theirs.fileno(),
                        stderr=self._words,
                        start_new_session=True,
                    )
            on_failure.pop_all()

    def wait(self) -> Failure:
        """Once the socket is shut down, wait for the program's end, and return its reason."""
        try:
            self._process.wait(EXIT_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        with self._words as file:
            file.seek(0)
            lines = file.read().decode(errors="replace").strip().splitlines()
        printable = ("".join(filter(str.isprintable, line)) for line in lines[-LAST_LINES:])
        words = "; ".join(line.rstrip(".") for line in printable if line)
        message = f"{self._address}: {words or 'the connection has ended'}"
        for pattern, advice in REFUSALS.items():
            if re.search(pattern, words):
                ssh = shlex.join(["ssh", *self._address.arguments])
                return Failure(MailboxRefused, f"{message}; {advice.format(ssh=ssh)}")
        return Failure(MailboxUnavailable, message)
