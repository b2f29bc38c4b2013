"""What `bgplb expose` says when another command changes the same exposure, or when it fails or is interrupted."""

from dataclasses import asdict

import pytest

from fsm.records import PathFault
from orchestrator.cli.expose import remove
from orchestrator.expose import progress
from orchestrator.expose.progress import Outcome, State
from orchestrator.manifests.folder import read_folder
from tests.support.cli.exposing import HOST, expose, folder, pools

__all__ = ["folder"]

NAME = "expose-tcp-443"


@pytest.fixture
def meanwhile(folder, monkeypatch):
    """Run other commands once the first has saved its change. The leader then accepts only the folder's last state."""

    def arrange(*others, result=None):
        def statuses(*_):
            for words in others:
                expose(folder, words)
            yield from ({}, {})

        def outcome(_status, spec):
            is_accepted = spec in read_folder(folder).pools
            return (result or Outcome(State.SERVED, owner="gw-a")) if is_accepted else Outcome(State.PENDING)

        monkeypatch.setattr(progress, "poll_status", statuses)
        monkeypatch.setattr(progress, "outcome", outcome)

    return arrange


@pytest.mark.parametrize("other", ["--deny 198.51.100.4", "--deny 198.51.100.3", "--label web"])
def test_change_that_a_later_one_keeps_succeeds(folder, bgplb, meanwhile, other):
    expose(folder, f"443 --to {HOST}")
    meanwhile(f"443 {other}")
    result = bgplb("expose", "443", "--to", HOST, "--deny", "198.51.100.2")
    assert result.exit_code == 0, result.output
    assert f"another change of {NAME} has followed this one, and keeps it" in result.output
    assert "These clients are blocked: 198.51.100.2" in result.output


@pytest.mark.parametrize(
    ("other", "said"),
    [
        ("443 --to 192.168.1.21", f"has replaced it in {NAME}"),
        ("443 --undeny 198.51.100.2", f"has replaced it in {NAME}"),
        ("remove 443/tcp", f"has removed {NAME}"),
    ],
)
def test_change_that_a_later_one_undoes_says_so(folder, bgplb, meanwhile, other, said):
    meanwhile(other)
    result = bgplb("expose", "443", "--to", HOST, "--deny", "198.51.100.2")
    assert result.exit_code == 6 and f"another change has followed this one, and {said};" in result.stderr


def test_removal_that_a_later_change_undoes_says_so(folder, cli_site, bgplb, monkeypatch):
    def statuses(env, config, wait_s):
        expose(folder, f"443 --to {HOST}")
        cli_site.store.heartbeat_keys.clear()
        yield from progress.poll_status(env, config, wait_s)

    expose(folder, f"443 --to {HOST}")
    monkeypatch.setattr(remove, "poll_status", statuses)
    result = bgplb("expose", "remove", "443/tcp", "--wait=2")
    assert result.exit_code == 6 and f"exposes it again: {NAME}" in result.stderr


@pytest.mark.parametrize("state", [State.PENDING, State.DOWN])
@pytest.mark.parametrize(
    ("before", "others", "words", "advises"),
    [
        ([], [], "443", True),
        ([], ["443 --label web"], "443", False),
        (["443"], [], "443", False),
        (["443"], [], "443 --deny 198.51.100.2", False),
        (["443"], [], "443,80 --share-pool", False),
    ],
)
def test_removal_is_advised_only_for_what_the_command_has_created(
    folder, bgplb, meanwhile, state, before, others, words, advises
):
    for ports in before:
        expose(folder, f"{ports} --to {HOST}")
    meanwhile(*others, result=Outcome(state))
    result = bgplb("expose", *words.split(), "--to", HOST)
    assert result.exit_code in (1, 7) and "it is saved" in result.stderr, result.output
    assert ("expose remove" in result.output) == advises


def test_port_in_use_is_not_said_to_be_undone_after_a_later_change(folder, bgplb, meanwhile):
    meanwhile("443 --label web", result=Outcome(State.DOWN, faults=(("edge-1", asdict(PathFault("in-use", "taken"))),)))
    assert f"not undone, because another change has followed: {NAME}" in bgplb("expose", "443", "--to", HOST).stderr
    assert NAME in pools(folder)


def test_interrupted_wait_says_that_the_change_stays(folder, bgplb, monkeypatch):
    def interrupted(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(progress, "poll_status", interrupted)
    result = bgplb("expose", "443", "--to", HOST)
    assert result.exit_code == 130 and f"interrupted: {progress.SAVED}" in result.stderr
    assert NAME in pools(folder)
