"""Makes the test's process the command of ``gradientmail run``."""

import logging

from gradientmail.commands import main
from gradientmail.events import reporting
from gradientmail.utils.launch_folder import VARIABLE, LaunchFolder


def adopting(mailbox, request):
    """Return a function that takes the flags, and returns the launch's folder."""
    monkeypatch = request.getfixturevalue("monkeypatch")
    tmp_path_factory = request.getfixturevalue("tmp_path_factory")

    async def adopt_this_process(_command, callback_arguments, **_):
        folder = LaunchFolder(tmp_path_factory.mktemp("launch"))
        folder.write_arguments(callback_arguments)
        monkeypatch.setenv(VARIABLE, str(folder.path))
        return 0

    def launch(*flags):
        assert main(["run", mailbox, *flags, "--", "true"]) == 0
        return LaunchFolder.inherited()

    monkeypatch.setattr("gradientmail.events.spelling._in_use", {})
    monkeypatch.setattr(reporting._terminal, "level", None)
    request.addfinalizer(lambda: reporting.logger.setLevel(logging.NOTSET))
    monkeypatch.setattr("gradientmail.integrations.launch.supervisor.supervise", adopt_this_process)
    return launch
