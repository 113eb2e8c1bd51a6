"""The imports that all processes of ``forked.py`` share. Only the fork server imports this file."""

import atexit
import gc
import importlib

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
    "tests.session.ranks.launch",
    "tests.session.ranks.models",
    "tests.session.models",
)


def load_s3_descriptions():
    """Fill the loader that all mailboxes share."""
    from gradientmail.mailbox.s3.client import _loader

    for kind in ("service-2", "endpoint-rule-set-1"):
        _loader().load_service_model("s3", kind)
    _loader().load_data_with_path("endpoints")


gc.disable()
try:
    for module in MODULES:
        importlib.import_module(module)
    load_s3_descriptions()
finally:
    gc.freeze()  # a collection in a child would copy every page that holds an object
    gc.enable()
    atexit.register(gc.unfreeze)
