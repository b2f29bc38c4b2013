"""The tenant workload does not count packets as lost that are still in flight when counting ends."""

import asyncio
import json
import sys
from asyncio.subprocess import PIPE
from pathlib import Path
from typing import cast

from bgplb_lab.guest import sessions

LATE_S, LOST = 0.1, 3


class Late(asyncio.DatagramProtocol):
    """An echo that comes late, and never for one datagram."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        if int.from_bytes(data, "big") != LOST:
            asyncio.get_running_loop().call_later(LATE_S, self.transport.sendto, data, addr)


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(64):
        writer.write(data)
    writer.close()


async def test_workload_waits_for_in_flight_replies_before_counting_loss() -> None:
    server = await asyncio.start_server(echo, "127.0.0.1", 0)
    address = server.sockets[0].getsockname()
    late, _ = await asyncio.get_running_loop().create_datagram_endpoint(Late, local_addr=address)
    script = [str(Path(sessions.__file__)), "1", "50", "0", str(address[1]), "127.0.0.1"]
    tenant = await asyncio.create_subprocess_exec(sys.executable, "-I", "-S", *script, stdin=PIPE, stdout=PIPE)
    assert tenant.stdout is not None
    assert await tenant.stdout.readline() == b"ready\n"
    await asyncio.sleep(0.5)
    found = json.loads((await tenant.communicate(b""))[0])
    late.close()
    server.close()
    assert found["datagrams"] > 20
    assert (found["lost"], found["reset"], found["hung"]) == (1, 0, 0)
