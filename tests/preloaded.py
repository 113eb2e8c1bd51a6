"""The imports that all processes of ``forked.py`` share. Only the fork server imports this file."""

import atexit
import gc
import importlib
import os
from unittest.mock import patch

from tests.s3.servers import share_event_names

MODULES = (
    "boto3",
    "pytest",
    "torch._dynamo",  # the first optimizer imports it
    "torch.distributed.checkpoint",
    "gradientmail.backend.torch",
    "gradientmail.commands",
    "gradientmail.patterns",
    "networkx",  # torch.compile imports it
    "torch._functorch.partitioners",
    "torch.distributed.tensor.experimental",
    "tests.processes.chaos_node",
    "tests.ranks.launch",
    "tests.ranks.models",
    "tests.session.models",
)


def load_s3_descriptions():
    """Make one client. With these credentials, boto3 looks for no others."""
    from gradientmail.mailbox.s3.client import make_client

    share_event_names()
    credentials = {"AWS_ACCESS_KEY_ID": "unused", "AWS_SECRET_ACCESS_KEY": "unused"}
    with patch.dict(os.environ, credentials, clear=True, AWS_CONFIG_FILE=os.devnull):
        make_client(
            endpoint_url="http://127.0.0.1",
            region="us-east-1",
            connections=1,
            addressing="path",
            checksums="when_required",
        )


gc.disable()
try:
    for module in MODULES:
        importlib.import_module(module)
    load_s3_descriptions()
finally:
    gc.freeze()  # a collection in a child would copy every page that holds an object
    gc.enable()
    atexit.register(gc.unfreeze)
