"""Each command that a message advises works when it is pasted into a shell, or into Python."""

import ast
import re
import shlex
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from tests.events.test_events import one_of_each

import gradientmail as gm
from gradientmail.commands import COMMANDS
from gradientmail.commands.runs.problems import Problem
from gradientmail.commands.verify import REMEDIES
from gradientmail.events.advice import NEW_RUN, THIS_RUN, advised
from gradientmail.events.reporting import shown_address
from gradientmail.events.spelling import in_command
from gradientmail.features.admission.refusals import Refusals
from gradientmail.mailbox.s3.store import S3Mailbox
from gradientmail.mailbox.urls import cloud_address, s3_arguments, ssh_address

RUN = "My Drive/run's; echo $HOME"
S3_OPTIONS = "region=auto&checksums=when_required&addressing=path&SSEKMSKeyId=a%26b"
NAMES = "|".join(command.__name__.rpartition(".")[2] for command in COMMANDS) + "|list"
COMMAND = re.compile(rf"gradientmail (?:{NAMES}) [<'].*")
NODE = "import gradientmail as gm, numpy; gm.Session({'w': numpy.zeros(4, 'float32')}).close()"


def session(total=10, weights=None):
    algorithm = gm.DiLoCo(2, 1, overlap_steps=0, total_samples=total)
    weights = weights or {"w": np.zeros(4, np.float32)}
    options = {"learner_id": "_gpu", "callbacks": (), "rescue_dir": None, "poll_interval": 0.01}
    return gm.Session(weights, RUN, algorithm=algorithm, **options)


def refusal(**options):
    with pytest.raises(gm.RunConfigMismatch) as raised:
        session(**options)
    return str(raised.value)


@pytest.fixture
def _in_shell():
    with in_command():
        yield


def messages_with_advice():
    """Train a run to its end, and return messages about it."""
    weights = {"w": np.zeros(4, np.float32)}
    with session(weights=weights) as node:
        for _ in range(10):
            weights["w"] += 1
            node.step(samples=1)
    shutil.copytree(RUN, "copy")
    name = node.learner_id
    messages = [
        refusal(),
        refusal(total=16),
        refusal(total=4),
        str(Refusals(RUN, 10, is_finished=True, may_load=False).unread_data("x")),
        Problem("", command="stop", node=name).command_line(RUN),
        str(gm.events.TakenOut(learner=name)),
        str(gm.events.StopIgnored(steps=1, is_over=True)),
        str(gm.events.RunResumed(mailbox=RUN, round=3, state="finished")),
    ]
    events = [
        str(replace(event, learner=name) if hasattr(event, "learner") else event)
        for event in one_of_each()
        if THIS_RUN in str(event)
    ]
    assert len(events) >= 5
    return messages + events


def undo():
    """Remove a fork, and restore a run that was deleted."""
    shutil.rmtree("new", ignore_errors=True)
    if not Path(RUN).exists():
        shutil.copytree("copy", RUN)


def test_every_advised_call_runs():
    for message in messages_with_advice():
        calls = re.findall(r"gm\.\w+\(.*\)", message)
        assert calls, message
        for call in calls:
            filled = call.replace(THIS_RUN, "RUN").replace(NEW_RUN, "'new'")
            eval(filled, {"gm": gm, "RUN": RUN, "N": 16})
            undo()


@pytest.mark.usefixtures("_in_shell")
def test_every_advised_command_runs(cli):
    messages = [
        *messages_with_advice(),
        cli(shlex.join(["status", RUN])).out,
        cli("delete 'My Drive' --yes").err,
        Problem("", command="verify").command_line(RUN),
        REMEDIES["payloads"].replace("--round N", "--round 3"),
    ]
    for message in messages:
        commands = COMMAND.findall(message)
        assert commands, message
        for command in commands:
            line = command.replace(THIS_RUN, shlex.quote(RUN)).replace(NEW_RUN, "new")
            line = re.sub(r"-- \.\.\.\).*", f"-- {shlex.join([sys.executable, '-c', NODE])}", line)
            line += " --yes" if line.startswith("gradientmail delete") else ""
            ended = cli(line.replace("=N", "=16").removeprefix("gradientmail "))
            assert ended.status == 0, (line, ended.err)
            undo()

    sorted(Path(RUN, "rounds").iterdir())[1].write_text("damaged")
    (command,) = COMMAND.findall(cli(shlex.join(["report", RUN])).err)
    assert shlex.split(command) == ["gradientmail", "verify", RUN]


@pytest.mark.usefixtures("_in_shell")
def test_the_fork_that_continues_an_ended_run_runs(cli):
    with session() as node:
        node.end_run()
    (command,) = COMMAND.findall(str(gm.events.RunResumed(mailbox=RUN, round=0, state="ended")))
    assert cli(command.replace(NEW_RUN, "new").removeprefix("gradientmail ")).status == 0


def test_a_folder_that_looks_like_a_flag_stays_an_address(cli, recorded):
    recorded.rename("-run")
    assert cli(advised("verify", "-run").removeprefix("gradientmail ")).status == 0


def test_no_message_spells_a_commands_arguments_itself():
    spelled = re.compile(rf"(?<!`)gradientmail ({NAMES}) (--|<|$)")
    for path in Path(gm.__file__).parent.rglob("*.py"):
        tree = ast.parse(path.read_text("utf-8"))
        texts = (node.value for node in ast.walk(tree) if isinstance(node, ast.Constant))
        assert [text for text in texts if spelled.search(str(text))] == [], path


@pytest.mark.parametrize(
    ("url", "parse"),
    [
        (
            f"s3://bucket/50%25%3F%23 run?endpoint=http://127.0.0.1:9&{S3_OPTIONS}",
            s3_arguments,
        ),
        ("az://container/50%25%3F run?account=name&endpoint=http://127.0.0.1:9", cloud_address),
        ("ssh://user@127.0.0.1:9/~/50%25%3F run?connections=2", ssh_address),
    ],
)
@pytest.mark.usefixtures("_in_shell")
def test_an_advised_address_is_the_same_place_with_the_same_options(url, parse):
    store = gm.open_mailbox(url) if parse is not cloud_address else cloud_address(url)
    *_, address = shlex.split(advised("status", shown_address(store)))
    assert parse(address) == parse(url)
    assert address == url


def test_an_advised_address_has_no_customer_key():
    store = S3Mailbox("bucket", "run", region="auto", parameters={"SSECustomerKey": "k" * 32})
    assert shown_address(store) == "s3://bucket/run?region=auto"
