"""An operator's request passes through a real etcd within the roles of the operator and the orchestrator."""

import asyncio
from dataclasses import replace

import pytest

from fsm.records import Request
from fsm.types import PING_VERB
from orchestrator.client.requests import Delivery
from orchestrator.process.clock import BootClock
from orchestrator.store.port import ModifiedAt, Put
from orchestrator.store.schema.records import decode, encode
from tests.contract.auth.conftest import Client
from tests.support.etcd.guarded import KEYS, OPERATOR, ORCHESTRATOR

pytestmark = pytest.mark.slow


async def test_request_has_a_lease_until_it_is_answered(client: Client) -> None:
    leader, key = client(ORCHESTRATOR), KEYS.request("delivered")
    sending = asyncio.create_task(
        Delivery(client(OPERATOR), BootClock(), key, Request("delivered", "hold", "web")).run()
    )
    for verb in (PING_VERB, "hold"):
        async with asyncio.timeout(10):
            while (kv := await leader.get(key)) is None or (request := decode(kv.value, Request)).answer:
                await asyncio.sleep(0.01)
        assert request.verb == verb and kv.lease
        answer = Put(key, encode(replace(request, answer="done", accepted=True)))
        assert (await leader.txn([ModifiedAt(key, kv.mod_revision)], [answer])).succeeded
    assert (await sending).accepted
    kv = await leader.get(key)
    assert kv is not None and not kv.lease
    await leader.delete(key)
