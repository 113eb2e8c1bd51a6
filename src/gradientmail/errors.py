"""GradientMail's own error classes.

    GradientMailError
    ├── MailboxUnavailable      the store cannot be reached now; the call may be repeated
    ├── MailboxRefused          the store refuses the call; a retry will not help
    ├── ProtocolError           what the mailbox holds cannot be used
    │   ├── RunConfigMismatch   the run there was created with other options
    │   ├── SchemaMismatch      the run there trains another model
    │   ├── MissingFolder       a reader's folder does not exist (also a FileNotFoundError)
    │   └── PayloadCorrupt      an object's bytes are not what its record says
    ├── TrainingIncomplete      the run's commits lack much of this node's training
    │   └── RunLost             the run was deleted or replaced (also a ProtocolError)
    ├── LearnerReplaced         a newer session joined with this learner's id
    ├── SessionClosed           a closed session was used, by step() or a with statement
    └── MissingExtra            an optional dependency is missing or too old (also an ImportError)

Bad arguments raise ``ValueError`` or ``TypeError``. A full disk and the like raise ``OSError``.
"""

import traceback
from pathlib import Path


class GradientMailError(Exception):
    """Base of all errors of this package."""

    def _render_traceback_(self) -> list[str]:
        """The lines that IPython shows. The message says what to do."""
        return "".join(traceback.format_exception_only(self)).splitlines()


class MailboxUnavailable(GradientMailError):
    """The store cannot serve this call now. Repeating it later is safe and may succeed."""


class MailboxRefused(GradientMailError):
    """The store refuses this call, and a retry will not help.

    For example, the bucket, a permission or a feature is missing. The message says what to do.
    """


class ProtocolError(GradientMailError):
    """The mailbox's content cannot be used; repeating the call will not help."""


class RunConfigMismatch(ProtocolError):
    """The run under this mailbox has other options, belongs to another job, or is finished."""


class SchemaMismatch(ProtocolError):
    """The run under this mailbox trains a model with other parameters."""


class PayloadCorrupt(ProtocolError):
    """A payload's bytes do not match the record that refers to it. The message names the key."""


class MissingFolder(ProtocolError, FileNotFoundError):
    """The folder that was to be read does not exist, so it holds no run."""

    def __str__(self) -> str:
        return f"{self.filename}: {self.strerror}"


class TrainingIncomplete(GradientMailError):
    """The job has ended, but the run's commits lack much of this node's training.

    The message says how much the run holds, where the node has saved its weights, and what to do.
    """

    path: Path | None = None
    """The safetensors file with the node's weights; None if it could not be written."""


class RunLost(TrainingIncomplete, ProtocolError):
    """The run was deleted, or replaced by another run, while this node was training."""


class LearnerReplaced(GradientMailError):
    """A newer session joined the run with the same learner id and replaced this one."""


class SessionClosed(GradientMailError, RuntimeError):
    """The session has been closed; make a new one to continue training."""


class MissingExtra(GradientMailError, ImportError):
    """An optional dependency is needed, but is not installed or is too old."""

    def __init__(self, extra: str, module: str, too_old: str = "") -> None:
        """Name the extra to install and its module. ``too_old`` is the installed version, if any.

        The message recommends the dependency itself and not ``gradientmail[extra]``, because a
        package index may hold a different project named ``gradientmail``.
        """
        package = "'mlx[cpu]'" if module == "mlx" else module
        if too_old:
            message = f"{module} {too_old} is too old; upgrade it with: pip install -U {package}"
        else:
            message = f"{module} is not installed; install it with: pip install {package}"
        super().__init__(message)
        self.extra = extra
        self.name = module
        self._too_old = too_old

    def __str__(self) -> str:
        """The message. If the module is there but its import failed, it quotes that error."""
        cause = self.__cause__
        text = super().__str__()
        missing_package = ""
        if isinstance(cause, ModuleNotFoundError) and cause.name:
            missing_package = cause.name.partition(".")[0]
        if isinstance(cause, ImportError) and missing_package != self.name:
            return text.replace(
                "is not installed; install it with: pip install",
                f"cannot be imported ({cause}); repair it with: pip install -U",
            )
        return text

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.extra, self.name, self._too_old), vars(self)
