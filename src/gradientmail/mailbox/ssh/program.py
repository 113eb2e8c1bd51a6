"""Starts the user's ``ssh`` as a subprocess, and reads from its error output why it has ended.

That program knows the user's configuration, keys, agent, known hosts and jump hosts. It also
encrypts in a process of its own, where it does not compete for the interpreter's lock.
"""

import os
import re
import shlex
import shutil
import socket
import subprocess
import tempfile
import threading
from contextlib import ExitStack
from dataclasses import dataclass

from gradientmail.errors import GradientMailError, MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.ssh.address import SshAddress
from gradientmail.utils.fork_safety import lock_over_forks

OPTIONS = (
    "BatchMode=yes",  # asks nothing, so an unknown host key is refused
    "ConnectTimeout=20",
    "ServerAliveInterval=15",  # a silent link counts as dropped after a minute
    "ServerAliveCountMax=3",
    "ControlMaster=no",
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
        "ssh-add or name it as IdentityFile in ~/.ssh/config. If the host needs a password or a "
        "second factor, keep a ControlMaster connection to it open"
    ),
    "subsystem request failed": (
        "connect to the machine's own sshd rather than to a proxy without SFTP, and check that its "
        "sshd_config has `Subsystem sftp internal-sftp`"
    ),
    "bad configuration option|Bad owner or permissions|Unable to negotiate": "try `{ssh}`",
}
"""The words of ssh for failures that a retry does not mend, and the advice for each."""
BUFFER_BYTES = 2**20
"""Beside a busy loop, a thread waits 5 ms for the interpreter after each system call. So one call
must move many bytes."""
EXIT_SECONDS = 2.0
QUERY_SECONDS = 3.0
LAST_LINES = 4
"""So many lines of ssh hold the reason for its end, also behind a jump host."""

_starting = lock_over_forks()
"""A child that is forked during a start would keep ssh's ends of the pipes open."""


@dataclass(frozen=True, slots=True)
class SshFailure:
    """Why an ssh connection has ended, as the class and message of the error for each caller."""

    kind: type[GradientMailError]
    message: str


class SshProgram:
    """A running ``ssh``, whose ``socket`` leads to the host's SFTP server."""

    def __init__(self, address: SshAddress, *, uses_master: bool) -> None:
        """Start it, without waiting for the login."""
        program = shutil.which("ssh")
        if program is None:
            raise MailboxRefused(f"{address} needs the program ssh: install openssh-client")
        options = [f"-o{option}" for option in OPTIONS]
        if not uses_master:
            options.append("-oControlPath=none")
        # The ssh for a jump host gets no options. It cannot ask without a terminal or a dialog.
        command = ["/usr/bin/env", "SSH_ASKPASS_REQUIRE=never", program, *options]
        command += ["-s", *address.arguments, "sftp"]
        self._address = address
        self._ssh = shlex.join(["ssh", *address.arguments])
        self._reading = threading.Lock()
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

    def wait(self) -> SshFailure:
        """Once the socket is shut down, wait for the program's end, and return its reason."""
        try:
            self._process.wait(EXIT_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        words = self._last_words()
        with self._reading:
            self._words.close()
        message = f"{self._address}: {words or 'the connection has ended'}"
        for pattern, advice in REFUSALS.items():
            if re.search(pattern, words):
                return SshFailure(MailboxRefused, f"{message}; {advice.format(ssh=self._ssh)}")
        return SshFailure(MailboxUnavailable, message)

    def stalled(self, seconds: float) -> SshFailure:
        """Describe a login that has been in progress for ``seconds``."""
        words = self._last_words() or "ssh has printed nothing"
        message = f"{self._address}: still logging in after {seconds:.0f} s: {words}"
        return SshFailure(MailboxUnavailable, f"{message} (try `{self._ssh}`)")

    def _last_words(self) -> str:
        with self._reading:
            if self._words.closed:
                return ""
            file = self._words.fileno()
            data = os.pread(file, os.fstat(file).st_size, 0)  # ssh shares the file's position
        lines = data.decode(errors="replace").strip().splitlines()
        printable = ("".join(filter(str.isprintable, line)) for line in lines[-LAST_LINES:])
        return "; ".join(line.rstrip(".") for line in printable if line)


def has_master(address: SshAddress) -> bool:
    """Whether the user has a running ``ControlMaster`` for the host."""
    return _query("-O", "check", *address.arguments) is not None


def host_name(address: SshAddress) -> str:
    """The host's name or address, after ssh's configuration has resolved any alias."""
    found = re.search(r"^hostname (\S+)", _query("-G", *address.arguments) or "", re.MULTILINE)
    return found[1] if found else address.host


def _query(*arguments: str) -> str | None:
    """The output of an ssh command that does not contact the host; None if it fails."""
    try:
        with _starting:
            return subprocess.check_output(  # noqa: S603
                ["ssh", *arguments],  # noqa: S607
                stdin=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                timeout=QUERY_SECONDS,
                errors="replace",
            )
    except (OSError, subprocess.SubprocessError):
        return None
