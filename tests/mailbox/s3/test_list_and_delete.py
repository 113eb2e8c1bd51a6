"""``gradientmail list`` and ``delete`` over S3."""

from tests.mailbox.listed_runs import check_list_and_delete
from tests.mailbox.s3 import servers


def test_runs_are_found_and_deleted(endpoint, capsys):
    servers.make_bucket(endpoint, "listed")  # the whole bucket is searched
    check_list_and_delete(f"s3://listed/runs?endpoint={endpoint}&region=us-east-1", capsys)
