"""The user, host, port and folder that an ``ssh://`` URL names."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SshAddress:
    """A folder on a host. Whatever is left out comes from the user's configuration of ssh."""

    host: str
    path: str
    """The folder's absolute path, or its path from the home folder."""
    user: str = ""
    port: int | None = None

    def __str__(self) -> str:
        """The URL, without percent-encoding."""
        user = f"{self.user}@" if self.user else ""
        host = f"[{self.host}]" if ":" in self.host else self.host
        port = f":{self.port}" if self.port else ""
        home = "" if self.path.startswith("/") else "/~/"
        return f"ssh://{user}{host}{port}{home}{self.path}"

    @property
    def arguments(self) -> list[str]:
        """The arguments of ``ssh`` that name the host."""
        port = ["-p", str(self.port)] if self.port else []
        return [*port, f"{self.user}@{self.host}" if self.user else self.host]
