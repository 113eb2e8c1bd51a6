"""Reads a mailbox and checks every invariant that its contents can show (``INVARIANTS``).

It writes nothing, so it is safe on a live run. An object that is garbage-collected during the check
does not count as a violation.
"""

from gradientmail.verification.report import INVARIANTS, Report, Violation
from gradientmail.verification.verify import verify

__all__ = ["INVARIANTS", "Report", "Violation", "verify"]
