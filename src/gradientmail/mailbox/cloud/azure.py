"""Finds Azure credentials that obstore, the storage client, does not look for by itself."""

import os
from pathlib import Path
from typing import Any


def azure_options(account: str | None) -> dict[str, Any]:
    """Arguments of ``AzureStore`` for ``account``, or for the environment's. Some are None.

    A connection string counts unless it is another account's.
    """
    account = account or os.environ.get("AZURE_STORAGE_ACCOUNT_NAME")
    options = _parse_connection_string(os.environ.get("AZURE_STORAGE_CONNECTION_STRING", ""))
    if options["account_name"] and account in (None, options["account_name"]):
        return options
    has_login = any(Path.home().glob(".azure/msal_token_cache.*"))
    return {"account_name": account, "use_azure_cli": has_login}


def _parse_connection_string(connection_string: str) -> dict[str, Any]:
    pairs = (setting.strip().partition("=") for setting in connection_string.split(";"))
    fields = {name.lower(): value for name, _, value in pairs}
    endpoint = fields.get("blobendpoint", "")
    host = endpoint.partition("://")[2]
    account = fields.get("accountname") or host.partition(".")[0]
    suffix = fields.get("endpointsuffix")
    if suffix and not endpoint:
        endpoint = f"https://{account}.blob.{suffix}"
    return {
        "account_name": account,
        "endpoint": endpoint,
        "account_key": fields.get("accountkey"),
        "sas_key": fields.get("sharedaccesssignature"),
    }
