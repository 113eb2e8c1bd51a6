"""``doctor`` takes the scratch folders that a session takes, and warnings name every way out."""

import json

import pytest

import gradientmail as gm
from gradientmail.commands import doctor, main


@pytest.mark.parametrize("folder", ["None", "none", "new/scratch"])
def test_doctor_estimates_for_any_scratch_folder_without_creating_it(
    tmp_path, monkeypatch, capsys, folder
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(doctor, "IN_MEMORY", ())
    assert main(["doctor", "--params", "100M", "--scratch", folder, "--json"]) == 0
    found = json.loads(capsys.readouterr().out)["memory"]["scratch"]
    named = str(tmp_path / folder) if "/" in folder else None
    assert (found, list(tmp_path.iterdir())) == (named, [])


def test_a_node_short_of_memory_and_disk_is_advised_to_use_more_fragments():
    sizes = {"follower_bytes": 5, "closer_bytes": 9, "available_bytes": 7, "scratch_bytes": 8}
    text = str(gm.events.MemoryShort(**sizes, scratch="/disk", scratch_lacks_bytes=1))
    assert "8 bytes free, or create the run with more fragments" in text


def test_doctor_says_why_it_ignores_a_scratch_folder_in_memory(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(doctor, "file_system", lambda _: "tmpfs")
    assert main(["doctor", "--params", "100M", "--scratch", str(tmp_path)]) == 0
    assert (
        f"{tmp_path} cannot be the scratch folder: it keeps its files in memory"
        in capsys.readouterr().err
    )


@pytest.mark.parametrize(("available", "warned"), [(10**9, True), (10**12, False)])
def test_doctor_marks_a_shortage_of_memory_as_a_warning(monkeypatch, capsys, available, warned):
    monkeypatch.setattr(doctor, "available_memory", lambda: available)
    assert main(["doctor", "--params", "7B", "--scratch", "none"]) == 0
    assert ("\nwarning: on this machine" in capsys.readouterr().out) == warned
