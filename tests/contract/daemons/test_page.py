"""The live page in a real browser: it follows a real orchestrator, runs no injected script, and shows when it is stale.

`BGPLB_PAGE_PNG=docs/page.png` draws the picture of the README and docs/guides/live-page.md.
"""

import asyncio
import gzip
import json
import os
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from fsm.records import HealthCheck, Request
from fsm.records.forwarding import Forward, PortMapping
from fsm.records.host import HostWarning
from fsm.records.telemetry import FlowStats, PoolTraffic, TrafficReport, TunnelsReport, TunnelTelemetry
from orchestrator.process.clock import wall_ms
from orchestrator.status import view
from orchestrator.status.host_warnings import add_host_warnings
from orchestrator.status.page import HistoryCache, encode_status
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.schema.records import encode
from tests.support.daemons.box import REPOSITORY
from tests.support.daemons.browser import Page, browser
from tests.support.daemons.fake_agents import KEYS, FakeAgents
from tests.support.daemons.orchestrators import (
    Manifest,
    OrchestratorProcesses,
    edge_gateway,
    in_background,
    manifest,
    write_manifests,
)
from tests.support.etcd.cluster import EtcdCluster, free_ports, patient_store
from tests.support.leader.model import WEB, group, settled
from tests.support.leader.sharded_world import ShardedWorld

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

PICTURE = os.environ.get("BGPLB_PAGE_PNG")
HOSTILE = "</p><script>document.title = 1</script><img src=x onerror='document.title = 1'>"
INJECT_MARKUP = f"""(() => {{
  const spoilt = (value, key) => typeof value === "string" && key !== "at" ? {HOSTILE!r} + value
    : value && typeof value === "object" ? Array.isArray(value) ? value.map((one) => spoilt(one))
    : Object.fromEntries(Object.entries(value).map(([key, one]) => [key, spoilt(one, key)])) : value;
  show(spoilt(last));
  return [document.querySelectorAll("img").length, document.querySelectorAll("script").length,
    document.body.innerText.split("<img src=x").length > 20];
}})()"""
"""Every text of the last answer is made hostile, names included, as if all checks before had failed."""
MANY = """(() => {
  const real = last, web = real.pools.find((pool) => pool.name === "web");
  const more = Array.from({length: 20}, (_, n) => ({...web, name: `more-${n}`, traffic: null}));
  show({...real, pools: [web, ...more], exposures: []});
  const found = [byId("busiest").parentNode.hidden, byId("pools").innerText.includes("≥ 8.32 Mbit/s")];
  show(real);
  return found;
})()"""
"""With many pools, the busiest get a table, and a sum that lacks some is a lower bound."""
BROKEN_WORDS = """(() => {
  const texts = document.createTreeWalker(document.querySelector("main"), NodeFilter.SHOW_TEXT), found = [];
  while (texts.nextNode()) {
    for (const word of texts.currentNode.data.matchAll(/[\\w.:]+/g)) {
      const range = new Range();
      range.setStart(texts.currentNode, word.index);
      range.setEnd(texts.currentNode, word.index + word[0].length);
      if (new Set([...range.getClientRects()].map((box) => box.top)).size > 1) found.push(word[0]);
    }
  }
  const clipped = [...document.querySelectorAll("section")].filter((one) => one.scrollWidth > one.clientWidth);
  return [...found, ...clipped.map((one) => one.firstChild.innerText)];
})()"""
"""The words that span two lines, and the sections that need scrolling."""
AS_HTML = "(() => { try { document.body.innerHTML = '<b>'; } catch (error) { return error.name; } })()"


def pool(number: int, name: str, address: str = "", port: int = 0) -> Manifest:
    spec = {"aggregate": "192.0.2.0/24", "addresses": [f"192.0.2.{16 * number}/28"], "gatewayRef": "group"}
    forward = {"address": address, "protocol": "TCP", "port": port, "to": "192.168.1.20", "masquerade": True}
    service = {"healthCheck": {"address": address, "port": port}, "forwards": [forward]} if port else {}
    return manifest("EIPPool", name, **spec, **service)


async def assert_page_updates(agents: FakeAgents, page: Page) -> None:
    """The verdict changes on the page when it does in the orchestrator."""
    await page.until("document.title === 'OK - bgplb'")
    await agents.cut("gw-a")
    await page.until("document.title === 'DEGRADED - bgplb'")
    assert "gateway gw-a is dead" in await page.run("document.body.innerText")


def flows(inbound_pps: int, outbound_pps: int, drops_pps: float = 0) -> PoolTraffic:
    inbound = FlowStats(10**9, 10**6, 0, 1600 * inbound_pps, inbound_pps, drops_pps)
    return PoolTraffic(inbound, FlowStats(10**9, 10**6, 0, 9600 * outbound_pps, outbound_pps, 0))


async def assert_fits_a_phone(page: Page, folder: Path, name: str) -> None:
    """The services come first and begin on the first screen, and nothing is cut off or scrolls sideways."""
    (folder / name).write_bytes(await page.screenshot(360, 640))
    assert await page.run("document.querySelector('section:not([hidden]) > :last-child').id") == "exposures"
    assert await page.run("byId('exposures').rows[1].getBoundingClientRect().bottom") <= 640
    assert await page.run("document.documentElement.scrollWidth") <= 360
    assert await page.run(BROKEN_WORDS) == []


async def shows_telemetry(store: EtcdStore, page: Page, folder: Path) -> None:
    """Addresses, traffic and tunnels are shown, what is not reported is unknown, and a phone needs no scrolling."""

    async def row(table: str, name: str) -> str:
        rows = await page.run(f"[...byId('{table}').rows].map((row) => row.innerText)")
        return " ".join(next(each for each in rows if each.startswith(name)).split())

    assert (await row("pools", "web")).count("unknown") == 3
    mapping = json.dumps(asdict(PortMapping("", "udp", 5060, 5061, "10.79.0.1")))
    shown = await page.run(f"addresses([{{prefixes: ['10.79.0.1/32'], port_mappings: [{mapping}]}}]).text")
    assert shown == "edge:5060-5061/udp,\n10.79.0.1/32"
    pools = {"web": flows(5200, 8100), "mail": flows(40, 35), "voice": flows(950, 120)}
    tunnels = {
        "gw-a": TunnelTelemetry(handshake_age_s=48, bgp="Active", bfd="Down"),
        "gw-b": TunnelTelemetry(12.4, 0.6, 0.0, 21, "Established", "Up", "203.0.113.177"),
    }
    for key, report in (
        (KEYS.traffic("edge", "edge-1"), TrafficReport(flows(0, 0), pools)),
        (KEYS.traffic("node", "gw-b"), TrafficReport(flows(0, 0), pools | {"web": flows(5200, 8100, 2.5)})),
        (KEYS.tunnels("edge-1"), TunnelsReport(tunnels)),
    ):
        await store.put(key, encode(report))
    await page.until(
        "byId('tunnels').innerText.includes('Established') && !byId('pools').innerText.includes('unknown')"
    )
    assert (await row("pools", "web")).startswith("web 192.0.2.0/28 ")
    assert "8.32 Mbit/s, 5.2 kpps 77.8 Mbit/s, 8.1 kpps 2.5 pps" in await row("pools", "web")
    assert await row("tunnels", "edge-1 to gw-a") == "edge-1 to gw-a Down Down unknown unknown unknown 48 s ago"
    working = "edge-1 to gw-b from 203.0.113.177 Established Up 12.4 ms 0.6 ms 0.0 % 21 s ago"
    assert await row("tunnels", "edge-1 to gw-b") == working
    assert await page.run("['2001:db8:1:2:a:b:c:d', '2001:db8::a:b:c:d'].map(shortSource)") == [
        "2001:db8:1:2::/64",
        "2001:db8::a:b:c:d",
    ]
    assert await page.run(MANY) == [False, True]
    await assert_fits_a_phone(page, folder, "phone.png")
    await page.screenshot(1280, 800)
    assert await page.run(BROKEN_WORDS) == []
    if PICTURE:
        await asyncio.sleep(3)
        (REPOSITORY / PICTURE).write_bytes(await page.screenshot(1280, 788))


async def shows_a_dead_service(page: Page, folder: Path) -> None:
    """The page's data comes from a leader whose exposed service has stopped."""
    mapping = PortMapping("", "tcp", 443, 443, "10.79.0.1")
    forward = Forward("10.79.0.1", "tcp", 443, 443, "192.168.100.120", 8443)
    spec = replace(WEB, name="expose-tcp-443", addresses=("10.79.0.1/32",))
    world, leader = await settled(group(), replace(spec, health_check=HealthCheck("10.79.0.1", 443)))
    for gateway in world.gateways.values():
        gateway.service = "failing"
    await world.round(leader, ticks=8)
    before = dict(world.server.items)
    world.run_agents()
    items = world.server.items
    status = view.status(items, KEYS, view.cache_from_snapshots(before, items, KEYS), revision=1, age_ms=0)
    status["pools"][0] |= {"port_mappings": [asdict(mapping)], "forwards": [asdict(forward)], "label": "<b>cloud"}
    records, past = [world.machine(spec.name)], HistoryCache(KEYS)
    now_ms = records[0].uptime.current.start_ms + 32_000
    stories, pools = past.events(items, records, now_ms), past.availability(items, records, now_ms)
    data = gzip.decompress(
        encode_status(status | {"notes": ["a remark"]}, stories, "orch-1", wall_ms(), pools)
    ).decode()
    await page.run(f"show({data}); receivedAt = Infinity")
    (folder / "outage.png").write_bytes(await page.screenshot(1280, 800))
    text = " ".join((await page.run("document.body.innerText")).split())
    assert "203.0.113.1:443/tcp 192.168.100.120:8443 not served <b>cloud (expose-tcp-443)" in text
    assert "ServiceDown" in await page.run("byId('pools').innerText") and "ActiveHealthy" not in text
    assert "NOTES a remark" in text and "expose-tcp-443 service down" in text
    assert f"expose-tcp-443 {pools[0]['percent']:g} % ~32 s" in text and "(ongoing)" in text
    assert await page.run(BROKEN_WORDS) == []
    await page.run(f"showList('reasons', [{{text: 'the cause', consequences: [{HOSTILE!r}]}}])")
    assert (await page.run("byId('reasons').innerText")).split() == ["the", "cause", "1", "consequence"]
    await page.run("document.querySelector('#reasons summary').click()")
    assert HOSTILE in await page.run("byId('reasons').innerText")


async def shows_services_despite_many_warnings(page: Page, folder: Path) -> None:
    """Five servers have the same warnings, and nobody reports on the pool."""
    status = (await ShardedWorld().settle(WEB)).status()
    forward = Forward("2001:db8:1234:5678::10", "tcp", 443, 443, "fd00:1234:5678:9abc::20", 8443)
    status["pools"][0] |= {"observed": False, "forwards": [asdict(forward)]}
    warnings = [
        HostWarning("conntrack", "the conntrack table is filling up", "raise nf_conntrack_max"),
        HostWarning("disk", "the disk of /var/lib/bgplb is nearly full", "free up space", urgent=True),
    ]
    busiest = [{"address": "2001:db8:7::/64", "open": 50, "closed": 21340, "limited": True}]
    status["edges"][0]["clients"] = {"web": {"clients": 1, "entries": 21390, "busiest": busiest}}
    add_host_warnings(status, [(f"server-{number}", warnings) for number in range(5)])
    await page.run(f"show({gzip.decompress(encode_status(status, [], 'orch-1', wall_ms(), availability=())).decode()})")
    await page.run("receivedAt = Infinity")
    await assert_fits_a_phone(page, folder, "warnings.png")
    text = await page.run("document.body.innerText")
    assert "1 of 1 pools unconfirmed" in text and "served" not in text
    assert "unconfirmed" in await page.run("byId('exposures').innerText")
    assert "2001:db8:7::/645021340yes" in await page.run("byId('clients').textContent") and "21340" in text
    assert (text.count("is filling up"), text.count("is nearly full")) == (1, 1)
    await page.run("document.querySelector('.more summary').click()")
    await page.run("showList('reasons', [...last.verdict.incidents, 'a new one'])")
    assert (await page.run("byId('reasons').innerText")).count("is nearly full") == 5


async def shows_shards(page: Page, folder: Path) -> None:
    site = await ShardedWorld().settle(replace(WEB, spread=3))
    await site.lose_shard("web.1")
    await page.run(
        f"show({gzip.decompress(encode_status(site.status(), [], 'orch-1', wall_ms(), availability=())).decode()})"
    )
    (folder / "shards.png").write_bytes(await page.screenshot(1280, 800))
    text = " ".join((await page.run("document.body.innerText")).split())
    assert f"web.2 Held {site.owners()[2]}" in text and "web.1 lost" in text and "serves web.0" in text


async def assert_no_script_injection(store: EtcdStore, page: Page) -> None:
    """The page renders untrusted input as text, and the browser would also refuse to execute it."""
    order = Request("r1", "hold", "web", None, HOSTILE, "mallory", at_ms=1)
    await store.put(KEYS.request("r1"), encode(order))
    await page.until(f"byId('reasons').innerText.includes({HOSTILE!r})")
    assert await page.run(INJECT_MARKUP) == [0, 1, True]
    assert await page.run(AS_HTML) == "TypeError"
    await page.until("document.title === 'DEGRADED - bgplb'")


async def test_status_page_updates_escapes_markup_and_shows_staleness(etcd: EtcdCluster, tmp_path: Path) -> None:
    store = patient_store(etcd.endpoints)
    agents, listen = FakeAgents(store, ("gw-a", "gw-b")), f"127.0.0.1:{free_ports(1)[0]}"
    pools = pool(0, "web", "192.0.2.10", 443), pool(1, "mail", "192.0.2.25", 25), pool(2, "voice")
    settings = {
        "manifests": write_manifests(tmp_path, [edge_gateway(), *pools]),
        "http": {"listen": listen, "page": True},
    }
    orchestrators = OrchestratorProcesses(tmp_path, etcd.endpoints, **settings)
    try:
        process = orchestrators.start("orch-1").process
        async with browser(tmp_path) as page, in_background(agents.run()):
            await page.screenshot(1280, 720)
            address = f"http://{listen}"
            await page.until(f"fetch('{address}/healthz', {{mode: 'no-cors'}}).then(() => true, () => false)")
            await page.call("Page.navigate", url=f"{address}/")
            await assert_page_updates(agents, page)
            await shows_telemetry(store, page, tmp_path)
            await assert_no_script_injection(store, page)
            process.terminate()
            await page.until("document.title === 'NO ANSWER - bgplb'")
            shown = await page.run("document.body.innerText")
            assert "No update from orch-1 for " in shown and "s ago: DEGRADED: " in shown
            assert "; 3 of 3 pools served" in shown
            await shows_a_dead_service(page, tmp_path)
            await shows_shards(page, tmp_path)
            await shows_services_despite_many_warnings(page, tmp_path)
    finally:
        orchestrators.close()
        await store.close()
