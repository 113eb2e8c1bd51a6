"""``gradientmail list`` and ``delete`` at Google and Azure."""

from tests.mailbox.listed_runs import check_list_and_delete


def test_runs_are_found_and_deleted(url, capsys):
    check_list_and_delete(url, capsys)
