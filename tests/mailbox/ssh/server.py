"""A real sshd on 127.0.0.1, with keys, configuration and known hosts of its own."""

import getpass
import os
import shlex
import shutil
import signal
import socket
import subprocess
import time
from contextlib import suppress
from pathlib import Path

SSHD = shutil.which("sshd", path="/usr/sbin:/usr/local/sbin")
SSH = shutil.which("ssh")


class Sshd:
    """With ``bin`` on the path, ``ssh`` reads only ``config``, where this server is ``host``.

    SFTP starts in ``home``. ``sftp`` is the server's command, or its flags. ``settings`` are lines
    that override its configuration.
    """

    def __init__(self, folder: Path, sftp: str = "", settings: str = "") -> None:
        self.folder = folder
        self.home = folder / "home"
        self.bin = folder / "bin"
        self.config = folder / "config"
        self.known_hosts = folder / "known_hosts"
        self.home.mkdir()
        self.bin.mkdir()
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        self.known_hosts.write_text(f"host {self.new_key('host_key')}")
        self.new_key("user_key")
        if not sftp or sftp.startswith("-"):
            sftp = f"internal-sftp -d {self.home} {sftp}"
        (folder / "sshd_config").write_text(f"""
            {settings}
            ListenAddress 127.0.0.1:{self.port}
            HostKey {folder}/host_key
            AuthorizedKeysFile {folder}/user_key.pub
            AuthenticationMethods publickey
            AllowUsers {getpass.getuser()}
            UsePAM {"yes" if os.geteuid() == 0 else "no"}
            StrictModes no
            PidFile none
            MaxStartups 100
            Subsystem sftp {sftp}
        """)
        self.config.write_text(f"""
            HostName 127.0.0.1
            HostKeyAlias host
            Port {self.port}
            IdentityFile {folder}/user_key
            IdentitiesOnly yes
            IdentityAgent none
            UserKnownHostsFile {self.known_hosts}
            GlobalKnownHostsFile /dev/null
            KexAlgorithms curve25519-sha256
        """)
        wrapper = self.bin / "ssh"
        wrapper.write_text(f'#!/bin/sh\nexec {shlex.join([SSH, "-F", str(self.config)])} "$@"\n')
        wrapper.chmod(0o755)

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stop()

    def new_key(self, name: str) -> str:
        """Make a pair of keys, and return the public one."""
        path = self.folder / name
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], check=True)
        return path.with_suffix(".pub").read_text()

    def start(self) -> None:
        """Return when the server listens."""
        if os.geteuid() == 0:
            Path("/run/sshd").mkdir(exist_ok=True)  # Debian's service would make it
        log = self.folder / "log"
        log.write_text("")
        command = [SSHD, "-D", "-f", self.folder / "sshd_config", "-E", log]
        self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        while "Server listening" not in log.read_text():
            assert self._process.poll() is None, log.read_text()
            time.sleep(0.005)

    def stop(self) -> None:
        """Kill the server with its connections, as a reboot would."""
        self._process.send_signal(signal.SIGSTOP)
        sessions = self.sessions()
        self._process.kill()
        self._process.wait()
        for process in sessions:
            with suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)

    def sessions(self) -> list[int]:
        """The ids of all processes below the server."""
        table = subprocess.check_output(["ps", "-A", "-o", "pid=,ppid="], text=True)
        parents = dict(map(int, line.split()) for line in table.splitlines())
        found = [self._process.pid]
        for process in found:
            found += [child for child, parent in parents.items() if parent == process]
        return found[1:]

    def logins(self) -> int:
        """How many there were since the start."""
        return (self.folder / "log").read_text().count("Accepted publickey")
