"""The warning that a bucket with soft delete bills for objects that the run has deleted.

obstore cannot read whether soft delete is on.
"""

from gradientmail.mailbox.base import Caution
from gradientmail.mailbox.cloud.azure import azure_options
from gradientmail.mailbox.cloud.bucket import Address


def caution(address: Address, cost: str) -> Caution:
    """The warning, with ``cost`` in words and the command that turns soft delete off."""
    if address.scheme == "gs":
        when = "unless soft delete is off, Google bills deleted objects for seven days"
        command = f"gcloud storage buckets update gs://{address.bucket} --clear-soft-delete"
    else:
        when = "if soft delete is on, Azure bills deleted objects, say for seven days"
        command = (
            "az storage account blob-service-properties update --account-name "
            f"{azure_options(address.account)['account_name']} --enable-delete-retention false"
        )
    advice = f"run `{command}`, unless other data there needs that protection"
    return Caution("soft-delete", f"{when}: {cost}", advice)
