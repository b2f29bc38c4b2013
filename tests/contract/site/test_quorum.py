"""The changes of etcd's members, played to their end on a model of etcd's rules."""

from dataclasses import replace

import pytest

from orchestrator.site.servers.quorum import Seat, Step, next_step, voter_count

VOTERS = {1: 1, 2: 1, 3: 3, 4: 3, 5: 5, 6: 5, 7: 7}
NEW = Seat("new", "none", "waiting")


def site(size):
    roles = ["leader", *["voter"] * (VOTERS[size] - 1), "learner"]
    return [Seat(str(index), roles[index]) for index in range(size)]


def settle(seats, dies_when_added=""):
    """Return the final roles by name, after checking that no step costs the quorum."""
    seats = {each.name: each for each in seats}
    for _ in range(12):
        if (step := next_step(list(seats.values()))) is None:
            return {name: each.role for name, each in seats.items() if each.role != "none"}
        seat = seats[step.name]
        if step.action == "lead":
            seats = {name: replace(x, role="voter") if x.role == "leader" else x for name, x in seats.items()}
        role, state = {
            "add": ("learner", "down" if step.name == dies_when_added else "up"),
            "promote": ("voter", seat.state),
            "lead": ("leader", seat.state),
            "remove": ("none", "down" if seat.state == "down" else "waiting"),
        }[step.action]
        seats[step.name] = replace(seat, role=role, state=state)
        voters = [each.state for each in seats.values() if each.role in ("leader", "voter")]
        assert 2 * voters.count("up") > len(voters)
        assert sum(each.role == "learner" for each in seats.values()) <= 1
    pytest.fail("the members keep changing")


@pytest.mark.parametrize("size", range(1, 7))
def test_a_server_joins(size):
    assert sorted(settle([*site(size), NEW]).values()) == sorted(each.role for each in site(size + 1))


@pytest.mark.parametrize("size", range(1, 7))
def test_a_server_that_dies_while_it_joins_leaves_the_others_as_they_were(size):
    assert next_step([*site(size), replace(NEW, state="down")]) is None
    assert settle([*site(size), NEW], "new").items() >= {each.name: each.role for each in site(size)}.items()


@pytest.mark.parametrize("size", range(2, 8))
@pytest.mark.parametrize("state", ["up", "down"])
def test_any_server_leaves(size, state):
    for gone in site(size)[state == "down" :]:
        roles = settle(replace(each, state=state, leaving=True) if each == gone else each for each in site(size))
        assert gone.name not in roles
        assert sorted(roles.values()) == sorted(each.role for each in site(size - 1))


def test_a_starting_learner_is_awaited_and_a_dead_voter_is_kept():
    assert next_step([*site(3)[:2], Seat("new", "learner", "starting")]) is None
    assert next_step([*site(3)[:2], Seat("dead", "voter", "down"), Seat("spare", "learner"), NEW]) is None


def test_a_voter_that_lost_its_data_is_replaced():
    seats = [*site(3)[:2], Seat("empty", "voter", "waiting")]
    assert next_step(seats) == Step("remove", "empty")
    assert settle(seats)["empty"] == "voter"


@pytest.mark.parametrize("size", [2, 4])
def test_a_learner_that_lost_its_data_is_replaced(size):
    seats = [*site(size - 1), Seat("empty", "learner", "waiting")]
    assert next_step(seats) == Step("remove", "empty")
    assert settle(seats)["empty"] == "learner"


@pytest.mark.parametrize("dead", "123")
def test_of_an_even_number_of_voters_the_dead_one_goes_or_else_the_newest(dead):
    seats = site(5)[:4]
    assert next_step(seats) == Step("remove", "3")
    assert next_step([replace(x, state="down") if x.name == dead else x for x in seats]) == Step("remove", dead)


def test_a_leaving_leader_hands_over_to_a_live_voter():
    leader, *voters = site(5)
    seats = [replace(leader, leaving=True), *(replace(each, state="down") for each in voters[:2]), *voters[2:]]
    assert next_step(seats) == Step("lead", "3")


def test_a_dead_learner_makes_room_only_for_a_server_that_can_be_added():
    dead = Seat("dead", "learner", "down")
    assert next_step([*site(3), dead]) is None
    assert next_step([*site(3), dead, NEW]) == Step("remove", "dead")
    assert next_step([*site(3)[:2], Seat("dead", "voter", "down"), NEW]) is None


def test_the_number_of_voters_is_odd():
    assert {size: voter_count(size) for size in VOTERS} == VOTERS


@pytest.mark.parametrize(("size", "oldest"), [(2, "0"), (2, "1"), (4, "0"), (4, "1"), (4, "3")])
def test_the_only_voter_with_the_oldest_etcd_is_not_demoted(size, oldest):
    seats = [replace(each, version=(3, 4 if each.name == oldest else 5)) for each in site(5)[:size]]
    roles = settle([*seats, Seat("gone", "none", "down", leaving=True)])
    assert roles[oldest] in ("leader", "voter")
    assert list(roles.values()).count("learner") == 1


@pytest.mark.parametrize("version", [(), (3, 5)])
def test_an_equal_or_unknown_version_moves_no_leadership(version):
    seats = [Seat("0", "leader", version=(3, 5)), Seat("1", "voter", version=version)]
    assert next_step(seats) == Step("remove", "1")


def test_of_several_older_followers_the_dead_one_goes_or_else_any():
    leader, *followers = (replace(each, version=(3, 4 + (each.role == "leader"))) for each in site(5)[:4])
    assert next_step([leader, *followers]) == Step("remove", "3")
    assert next_step([leader, Seat("dead", "voter", "down"), *followers[1:]]) == Step("remove", "dead")
