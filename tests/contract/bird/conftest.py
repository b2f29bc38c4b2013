"""Fixtures: the gateway's BIRD (real and fake), and a client of it."""

import shutil
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from birdctl.apply import Applier
from birdctl.client import BirdClient
from birdctl.commands import Bird
from tests.contract.bird.gateways import FakeGateway, Gateway, RealGateway, applier_for, until_seen, until_up
from tests.contract.bird.pair import GATEWAY_SESSION, PROBES, Pair, missing
from tests.support.pinned import unavailable


@pytest.fixture
def short_folder() -> Iterator[Path]:
    """A folder whose path leaves room for a socket (108 bytes)."""
    folder = Path(tempfile.mkdtemp(prefix="bgplb-bird-"))
    yield folder
    shutil.rmtree(folder)


@pytest.fixture
def pair() -> Iterator[Pair]:
    """Two namespaces with a link; no BIRD runs yet."""
    lacking = missing()
    if lacking is not None:
        unavailable(lacking)
    pair = Pair()
    try:
        pair.up()
        yield pair
    finally:
        pair.down()


@pytest.fixture(params=["fake", pytest.param("real", marks=pytest.mark.root)])
async def gateway(request: pytest.FixtureRequest) -> AsyncIterator[Gateway]:
    """A gateway's BIRD that runs and whose session is up."""
    if request.param == "fake":
        fake = FakeGateway(request.getfixturevalue("short_folder"))
        await fake.start()
        yield fake
        fake.thaw()
        await fake.kill()
        return
    machines: Pair = request.getfixturevalue("pair")
    machines.start("edge")
    real = RealGateway(machines)
    await real.start()
    client = BirdClient(real.socket_path, timeout_s=10)
    await until_up(Bird(client), GATEWAY_SESSION)
    await client.close()
    await until_seen(real, set(PROBES))
    yield real
    await real.close()


@pytest.fixture
async def bird(gateway: Gateway) -> AsyncIterator[Bird]:
    """A typed client of the gateway's BIRD, with a timeout long enough for a busy host."""
    client = BirdClient(gateway.socket_path, timeout_s=10)
    yield Bird(client)
    await client.close()


@pytest.fixture
def applier(gateway: Gateway, bird: Bird) -> Applier:
    """The applier that keeps the gateway in sync with its files."""
    return applier_for(gateway, bird, settle_s=10.0)
