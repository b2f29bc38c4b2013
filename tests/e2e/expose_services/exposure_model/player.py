"""Executes steps, and checks six invariants after each. A violation begins with the name of its invariant:

served     exactly the permitted clients are served, from the right address and port, on old flows and new
home line  no packet for a client reaches a home router
printer    no client's packet reaches a device that has taken a backend's address
house      no packet reaches a device in a house where the user has not exposed it
untouched  flows that the step does not concern lose nothing, and their pools stay
output     the status, `expose list` and the command's own output are true
"""

import re
import time
from collections import Counter
from dataclasses import replace

from tests.e2e.expose_services.exposure_model.home_site import WORKERS
from tests.e2e.expose_services.exposure_model.model import (
    BLOCKED,
    CLIENTS,
    GATEWAYS,
    HOSTS,
    HOUSES,
    NAME,
    ON_GATEWAY,
    PEER_PORT,
    SERVICE_PORTS,
    UNSPECIFIED,
    Delivery,
    Model,
    Placement,
    Ports,
    Probe,
    parse,
    version_of,
)
from tests.e2e.expose_services.exposure_model.promises import (
    Promise,
    State,
    gateways_after,
    needless_moves,
    promise,
    stays_on_backup,
)
from tests.e2e.expose_services.exposure_model.traffic import ROUND_S
from tests.support.host_step import printed_steps

FLOW_PATIENCE_S = 10
STATUS_PATIENCE_S = 75
BACKEND_HOLD_DOWN_S = 10
"""It doubles with each failure of a service."""
RECOVERIES = ("start-service", "take-address")
BURST = 20
"""More connections than any TCP limit of the steps."""
REFUSED = (2, 3, 4, 6)


def _until_none(find_problems, patience_s, interval_s=0.05):
    """Return no problems as soon as there are none, or else the last ones."""
    deadline = time.monotonic() + patience_s
    while (problems := list(find_problems())) and time.monotonic() < deadline:
        time.sleep(interval_s)
    return problems


def _since(records, first_round):
    return {value for number, value in records.items() if number >= first_round}


class Player:
    def __init__(self, site):
        self.site = site
        self.traffic = site.traffic
        self.state = State(Model(houses=site.houses), {})
        self.totals = Counter()
        self._before = self.state
        self._earlier = self.state
        self._step = ""
        self._flows = []
        self._gateways = {}
        """By flow, the gateways that may have had it before this step: its pool's owners, and former ones."""
        self._downloads = [], []
        """Those of the last step but one, and of the last."""
        self._unchecked_round = 0
        self._violations = []

    def close(self):
        self._end(self._flows)
        self._end_downloads(*self._downloads)

    def play(self, step):
        """Execute a step, and return its violations."""
        self._step = step
        self._earlier, self._before = self._before, self.state
        self._violations = []
        action, *words = step.split()
        self.totals[action] += 1
        if action == "expose":
            self._expose(words)
        elif action == "move":
            self._move(*words)
        elif action in ("backup", "no-backup"):
            self._mark_backup(*words, is_backup=action == "backup")
        else:
            self._inject(action, *words)
        hold_down_s = BACKEND_HOLD_DOWN_S * 2 ** sum(self.totals[x] for x in RECOVERIES) if action in RECOVERIES else 0
        patience_s = 0 if self._violations else STATUS_PATIENCE_S + hold_down_s
        self._report("output", _until_none(self._read_status, patience_s, 0.5))
        if self.state.placements.keys() == {*self.state.model.exposures, *self.state.model.outbound}:
            if action == "take-address":  # the pools may have gone to a backup or another house meanwhile
                self._before = self.state
            self._check_flows()
            self._renew_downloads()
        self._report("printer", (f"{n} of {x}" for x, n in Counter(self.traffic.take_strays()).items()))
        self._report("house", self._wrong_visits())
        return self._violations

    def _report(self, invariant, problems):
        problems = list(problems)
        if problems and not self._violations:
            self.site.save_kernel_state(time.strftime("%H%M%S"))
        self._violations += [f"{invariant}: {each}" for each in problems]

    # Commands

    def _change_model(self, **fields):
        self.state = replace(self.state, model=replace(self.state.model, **fields))

    def _inject(self, action, host, *words):
        if action in ("power-off", "power-on"):
            self._change_model(powered_off=host if action == "power-off" else "")
        elif action in ("stop-service", "start-service"):
            self._change_model(stopped=frozenset(WORKERS[host].values() if action == "stop-service" else ()))
        elif action == "give-name":
            self._change_model(named=list(WORKERS).index(host))
        self._mute_streams(self._before.model, self.state.model)
        self._end(flow for flow in self._flows if self.state.model.expects(flow.probe) == UNSPECIFIED)
        if action == "flush-conntrack" and host in WORKERS:
            # reference/exposures.md: only its conntrack entry tells a routed host that a flow is a client's.
            self._end_downloads(*self._downloads)
        self.site.inject(action, host, *words)
        if action == "take-address":
            self._end(self._flows)
            self._end_downloads(*self._downloads)

    def _mark_backup(self, gateway, is_backup):
        others = self.state.model.backup_gateways - {gateway}
        self._change_model(backup_gateways=others | {gateway} if is_backup else others)
        if (done := self.site.mark_backup(gateway, is_backup)).returncode:
            self._report("output", [f"exit code {done.returncode}: {done.stderr}"])

    def _move(self, pool, target=""):
        """Without a target, take an allowed gateway if there is one."""
        model = self.state.model
        key, owners = next((key, each.owners) for key, each in self.state.placements.items() if each.pool == pool)
        target = target or next(name for name in (*model.allowed(key), *model.gateways) if name != owners[0])
        done = self.site.bgplb("pool", "move", f"{pool}.0" if owners[1:] else pool, "--to", target, "--reason", "test")
        if target not in model.allowed(key):
            self._step = f"refused {self._step}"  # nothing is exempt
            if done.returncode not in REFUSED:
                self._report("output", [f"the move to {target}, which is not allowed, was not refused: {done.stdout}"])
        elif done.returncode:
            self._report("output", [f"the move failed: {done.stderr}"])

    def _expose(self, words):
        command = parse(words)
        old = self.state.model
        placements = self.state.placements
        new = old.after(command, placements)
        selected = [] if command.verb == "outbound" else old.selected(command, placements)
        changed = (x.exposures[ports] for x in (old, new) for ports in selected if ports in x.exposures)
        hosts = {backend.host for each in changed for backend in each.backends}
        is_removal = command.verb == "remove" or command.remove
        script_first = not is_removal and {command.subject, *hosts} & (old.routed_hosts() | new.routed_hosts())
        self._mute_streams(old, new)
        saved = self.site.saved()
        done = self.site.expose(*words, "--wait", "0" if script_first else "60")
        if done.returncode in REFUSED:
            self.totals["refused"] += 1
            if not old.may_refuse(command, placements):
                self._report("output", [f"refused without a reason in the manual: {done.stderr}"])
            if self.site.saved() != saved:
                self._report("output", ["the command was refused, but has changed the manifests"])
            return
        if command.verb == "add":
            rows = {_ports_of(row): row for row in self.site.listing()["exposures"]}
            new = new.sharing_places(command, selected, {ports: row["pool"] for ports, row in rows.items()})
            new = new.sharing_lists({ports: row["mapping"] for ports, row in rows.items()})
            unclear = (ports.text for ports, each in new.exposures.items() if new.is_unclear(each))
            self._report("house", (f"{each} was accepted, although either house may be meant" for each in unclear))
        self.state = State(new, placements)
        self._run_scripts(done.stdout + done.stderr, command)
        if script_first and not done.returncode:
            done = self.site.expose(*words)
        self._check_home_line(old, new)  # outbound.md: a new route holds once the command has confirmed it
        if refused := self._refused_modules(selected if command.verb == "add" else ()):
            self.totals["refused by the kernel"] += 1
            if done.returncode != 1 or not all(each in done.stderr for each in refused):
                self._report("output", [f"{refused} is missing, but the result is {done.returncode}: {done.stderr}"])
        elif done.returncode:
            self._report("output", [f"exit code {done.returncode}: {done.stderr}"])
        elif command.verb == "add":
            self._report("output", self._false_claims(command, selected, done))

    def _refused_modules(self, selected):
        """Return the missing modules that the pools of these ports need."""
        rows = self.site.listing()["exposures"] if self.site.missing else []
        lacking = self._lacking(rows)
        return {each for row in rows if _ports_of(row) in selected for each in lacking.get(row["pool"], ())}

    def _lacking(self, rows):
        """Return the missing modules that each pool needs, if it does."""
        found = {}
        for row in rows:
            exposure = self.state.model.exposures.get(_ports_of(row))
            needs = {"nft_hash": row["spread"] > 1, "nft_connlimit": exposure and exposure.limit}
            for module in filter(needs.get, self.site.missing):
                found.setdefault(row["pool"], set()).add(module)
        return found

    def _mute_streams(self, old, new):
        """A service that loses a flow, but may still send from its port, would rightly start another by streaming."""
        for flow in self._flows:
            if (service := old.service_of(flow.probe)) and flow.probe.protocol == "udp":
                host, port, _ = service
                flow.is_muted = service != new.service_of(flow.probe) and new.routes(host, "udp", port)

    def _run_scripts(self, printed, command):
        """Run a host's script only if the command says so, as a user would."""
        hosts = set(re.findall(r"'bgplb expose routes ([\d.a-f:]+)(?: --lan gw-[ab])?'", printed))
        hosts.update(printed_steps(printed))
        if "'bgplb expose routes'" in printed:
            hosts.add(command.subject)
        self._check_home_line(self._before.model)
        self._end(flow for flow in self._flows if self.state.model.expects(flow.probe) == UNSPECIFIED)
        for host in sorted(hosts):
            self.site.run_script(host)

    def _false_claims(self, command, selected, done):
        if command.share_pool or command.spread or command.keep_connections is not None:
            rows = [row for row in self.site.listing()["exposures"] if _ports_of(row) in selected]
            if command.share_pool and len({row["pool"] for row in rows}) > 1:
                yield "--share-pool was accepted, but the ports are in several pools"
            if command.spread and any(row["spread"] != command.spread for row in rows):
                yield "--spread was accepted without effect"
            if any(command.keep_connections not in (None, bool(row["session_addresses"])) for row in rows):
                yield "--keep-connections or its opposite was accepted without effect"

    # Status

    def _read_status(self):
        """Update the placements, and yield what the status and the list say that is not true."""
        model = self.state.model
        listing = self.site.listing()
        status = self.site.status()
        pools = {pool["name"]: pool for pool in status["pools"]}
        rows = {_ports_of(row): row for row in listing["exposures"]}
        rows |= {row["source"].partition("/")[0]: row for row in listing["outbound"]}
        if difference := rows.keys() ^ {*model.exposures, *model.outbound}:
            yield f"the list and the model differ in {difference}"
        lacking = self._lacking(listing["exposures"])
        for module in set().union(*lacking.values()):
            if not any(module in reason for reason in status["verdict"]["reasons"]):
                yield f"the status does not name {module}: {status['verdict']['reasons']}"
        placements = {}
        for key, row in rows.items():
            addresses = row.get("session_addresses", pools.get(row["pool"], {}).get("session_addresses", ()))
            placements[key] = Placement(row["pool"], tuple(addresses), tuple(row.get("shards") or [row["gateway"]]))
            if key not in difference:
                yield from self._wrong_row(key, row, placements[key].owners, row["pool"] in lacking)
        self.state = State(model, placements)
        is_degraded = model.powered_off or lacking or self._warns_of_older_flows(status["verdict"]["reasons"])
        is_reported = any(each["kind"] == "second-port" for each in status.get("warnings", ()))
        if not is_reported and (around := [x.ports.text for x in model.exposures.values() if model.is_bypassed(x)]):
            yield f"others reach {around} despite the allow-list, and the status does not say so"
        if status["verdict"]["word"] not in self._verdicts(is_degraded or is_reported):
            yield f"the status is {status['verdict']['word']}: {status['verdict']['reasons']}"
        if {each["name"] for each in status["gateways"] if each.get("backup")} != model.backup_gateways:
            yield f"the status does not show the backup gateways {set(model.backup_gateways)}"

    def _verdicts(self, is_degraded):
        """status.md: a stopped service is a fault where it would be used. On a standby that depends on its past."""
        model = self.state.model
        if not all(map(model.is_served, model.exposures)):
            return ("OUTAGE",)
        on_owner, on_any = False, False
        for ports, placement in self.state.placements.items():
            for backend in model.exposures[ports].backends if ports in model.exposures else ():
                failing = {name for name in model.allowed(ports) if not model.works(backend, name)}
                on_owner |= not failing.isdisjoint(placement.owners)
                on_any |= bool(failing)
        return ("DEGRADED",) if is_degraded or on_owner else ("OK", "DEGRADED") if on_any else ("OK",)

    def _wrong_row(self, key, row, owners, lacks_module):
        model, pool = self.state.model, row["pool"]
        backend, gateways = model.serving(key)
        if not gateways:
            is_right = row["state"] != "served" and set(owners) <= {*model.allowed(key), None, ""}
        else:
            is_placed = set(owners) <= set(model.best_gateways(key, len(owners)))
            is_right = is_placed and row["state"] == ("pending" if lacks_module else "served")
        if not is_right:
            yield f"{pool} is listed as {row['state']} on {', '.join(map(str, owners))}: {row['reasons']}"
        if (exposure := model.exposures.get(key)) is None:
            return
        expected = {
            "keeps_client_address": exposure.keeps_address or exposure.host == ON_GATEWAY,
            "via": list(exposure.place.via),
        }
        if gateways:
            expected["on_backup"] = backend is not exposure
        for name, value in expected.items():
            if row[name] != value:
                yield f"{pool} is listed with {name}: {row[name]}"
        if HOUSES.get(row["lan"]) != HOUSES.get(exposure.place.lan):  # a LAN has the name of one of its gateways
            yield f"{pool} is listed with lan: {row['lan']}"
        if exposure.backup not in row["backup"] or bool(exposure.backup) != bool(row["backup"]):
            yield f"{pool} is listed with backup: {row['backup']}"
        if gateways and any(each.host == NAME for each in exposure.backends):
            answers = {x for each in row.get("names", ()) for x in (each["address"], *each["gateways"].values())}
            if answers != {HOSTS[key.version][model.named]}:
                yield f"{pool} is listed with the addresses {answers} for {NAME}"

    def _warns_of_older_flows(self, reasons):
        """problems.md, `connections-unprotected`: an open connection keeps the client's address that it began with."""
        changes = (
            (x.probe, self._before.model.expects(x.probe), self.state.model.expects(x.probe)) for x in self._flows
        )
        tcp = ((old, new) for probe, old, new in changes if probe.protocol == "tcp" and isinstance(old, Delivery))
        has_older = any(old.sources and isinstance(new, Delivery) and not new.sources for old, new in tcp)
        return (
            (has_older or any(self._downloads))
            and reasons
            and all("they do not use the session address" in each for each in reasons)
        )

    # Packets

    def _check_flows(self):
        model = self.state.model
        self._report("served", _until_none(self._wrong_old_flows, FLOW_PATIENCE_S))
        fresh = self._check_new_flows()
        last_round = self.traffic.send_round()
        if _until_none(lambda: self._losses(last_round), 1):
            self._follow_moves()
            self._report("untouched", _until_none(lambda: self._losses(last_round), FLOW_PATIENCE_S / 3))
        self._unchecked_round = last_round + 1
        self._report("untouched", (f"{x} has moved" for x in needless_moves(self._step, self._before, self.state)))
        self.totals["old flows"] += len(self._flows)
        self.totals["flows kept through a move"] += sum(map(self._had_to_stay, self._flows))
        self.totals["new flows"] += len(fresh)

        # The oldest flow of each probe stays, as long as the model can tell what it must do.
        kept = {x.probe: x for x in fresh if x.probe.protocol == "udp" or x.answers}
        if not self._violations:
            kept |= {x.probe: x for x in self._flows if x.probe in kept and self._stays(x)}
        self._flows += fresh
        self._end(flow for flow in self._flows if kept.get(flow.probe) is not flow)
        self._gateways = {flow: self._gateways_of(flow) for flow in self._flows}
        self._report("served", self._wrong_limits())
        self._report("output", _until_none(self._missing_replicas, 2 * FLOW_PATIENCE_S, 0.5))
        unlisted = {*HOSTS[4], *HOSTS[6]} - model.confined()
        seen = {leak.source for leak in self._check_home_line(model)}
        self._report("served", (f"the other traffic of {host} has lost its route" for host in unlisted - seen))

    def _wrong_visits(self):
        """Yield the packets, also those of health checks, for services that no exposure leads to in their house.

        The resets that ended the previous step's flows may be among them, so its model counts too.
        """
        models = [each.model for each in (self._earlier, self._before, self.state)]
        for house, host, protocol, port in sorted(self.site.take_visits()):
            services = [each for model in models for each in model.services_in(house)]
            # connections.md: a gateway tests its session address with a TCP handshake, also to a UDP service's port.
            if not any(each.leads_to(host, x, port) for each in services for x in (protocol, "udp")):
                yield f"{host} {protocol} {port} in house {house} has got a packet"

    def _missing_replicas(self):
        """conntrack-sync.md: a standby fetches deleted entries again, and only then do connections survive a move."""
        fault, host, *_ = self._step.split()
        if fault != "flush-conntrack" or host not in GATEWAYS:
            return
        entries = self.site.lab.run_on(host, "conntrack", "--dump")
        for key, placement in self.state.placements.items():
            is_standby = host in self.state.model.serving(key)[1] and HOUSES[host] == HOUSES.get(placement.owners[0])
            with_owner = (flow for flow in self._flows if self._gateways[flow] <= set(placement.owners))
            for flow in with_owner if placement.session_addresses and is_standby else ():
                if flow.probe.protocol == "tcp" and self._is_carried(flow, key) and f"={flow.own_port} " not in entries:
                    yield f"{host} has no entry for {flow}"

    def _wrong_limits(self):
        """Open a burst of connections to each TCP port that has a limit, or has just lost it."""
        model = self.state.model
        for ports, exposure in model.exposures.items():
            was_limited = self._before.model.exposures.get(ports, exposure).limit
            client = next(filter(exposure.admits, CLIENTS[ports.version]), None)
            is_reached = model.exposure_at(ports.public, "tcp", ports.first) is exposure and model.is_served(ports)
            if client and is_reached and (exposure.limit or was_limited):
                limit = BURST if "nft_connlimit" in self.site.missing else exposure.limit or BURST
                held = sum(flow.probe.source == client and self._is_carried(flow, ports) for flow in self._flows)
                held = max(held, self.site.tracked(client, ports))
                admitted = self._burst(Probe("tcp", client, 0, ports.public, ports.first), limit - held)
                # limits.md: counts start at zero after a change or a flush, so older connections may not count.
                if not limit - held <= admitted <= limit:
                    yield f"{client} holds {held} connections to {ports}, and opens {admitted}; the limit is {limit}"

    def _is_carried(self, flow, ports):
        delivery = self.state.model.expects(flow.probe)
        return isinstance(delivery, Delivery) and ports in delivery.carriers

    def _burst(self, probe, awaited):
        def answered():
            return sum(bool(flow.answers) for flow in flows)

        flows = [self.traffic.open(probe) for _ in range(BURST)]
        _until_none(lambda: range(answered(), awaited), FLOW_PATIENCE_S)
        time.sleep(ROUND_S)
        for flow in flows:
            self.traffic.end(flow)
        self.totals["bursts"] += 1
        return answered()

    def _had_to_stay(self, flow):
        before = self._gateways.get(flow, set())
        return flow.probe.protocol == "tcp" and before < self._gateways_of(flow) and self._promise(flow) > 0

    def _stays(self, flow):
        old = self._before.model.expects(flow.probe)
        new = self.state.model.expects(flow.probe)
        if self._stays_on_backup(flow):
            return False
        if flow.probe.protocol == "udp":
            return new != BLOCKED or not flow.far_end
        if old != new or not isinstance(new, Delivery) or self._promise(flow) == Promise.MAY_BREAK:
            return False
        key = new.carriers[0]
        return self._before.placements[key].session_addresses == self.state.placements[key].session_addresses

    def _end(self, flows):
        for flow in list(flows):
            self.traffic.end(flow)
            self._flows.remove(flow)

    def _gateways_of(self, flow):
        """Return the gateways that may have the flow now."""
        delivery, earlier = self.state.model.expects(flow.probe), self._gateways.get(flow, set())
        if not isinstance(delivery, Delivery):
            return earlier
        placement = self.state.placements[delivery.carriers[0]]
        return gateways_after(earlier, delivery, placement) if all(placement.owners) else earlier

    def _promise(self, flow):
        return promise(flow.probe, self._gateways.get(flow, set()), self._step, self._before, self.state)

    def _stays_on_backup(self, flow):
        return stays_on_backup(flow.probe, self._step, self._before, self.state)

    def _follow_moves(self):
        """Return whether a pool has moved since the status was read, as shards and a host's ports do by themselves."""
        known = self.state
        _until_none(self._read_status, 0 if self._violations else FLOW_PATIENCE_S, 0.5)
        return self.state != known

    def _wrong_old_flows(self):
        expected = {}
        for flow in self._flows:
            delivery = self.state.model.expects(flow.probe)
            if (flow.probe.protocol == "udp" and not self._stays_on_backup(flow)) or delivery == BLOCKED:
                expected[flow] = delivery
            elif self._promise(flow) != Promise.MAY_BREAK:
                expected[flow] = self._before.model.expects(flow.probe)
        if problems := self._compare(expected, 1, is_new=False):
            self._follow_moves()
        return problems

    def _check_new_flows(self):
        model = self.state.model
        expected = {self.traffic.open(probe): model.expects(probe) for probe in model.probes()}
        problems = self._compare(expected, FLOW_PATIENCE_S, is_new=True)
        if problems and self._follow_moves():
            for flow in expected:
                self.traffic.end(flow)
            return self._check_new_flows()
        self._report("served", problems)
        return list(expected)

    def _compare(self, expected, patience_s, is_new):
        """Wait until the permitted flows are answered, and return how all flows differ from the model."""

        def unanswered():
            with self.traffic.lock:
                return [x for x in permitted if not x.error and not _since(x.answers, first_round)]

        permitted = [flow for flow, delivery in expected.items() if delivery != BLOCKED]
        first_round = self.traffic.send_round()
        _until_none(unanswered, patience_s)
        if is_new or not permitted:
            time.sleep(ROUND_S)  # no event shows that a packet was dropped
        with self.traffic.lock:
            found = {x: self._difference(x, delivery, first_round, is_new) for x, delivery in expected.items()}
        return [f"{'new' if is_new else 'old'} {flow} {text}" for flow, text in found.items() if text]

    def _difference(self, flow, delivery, first_round, is_new):
        arrivals = _since(flow.arrivals, first_round)
        senders = _since(flow.answers, first_round) | _since(flow.streamed, first_round)
        if delivery == BLOCKED:
            return f"is not blocked: {arrivals or senders}" if arrivals or senders else ""
        if flow.error or not _since(flow.answers, first_round):
            return f"gets no answer: {flow.error or arrivals or 'nothing arrives'}"
        if senders != {flow.destination}:
            return f"is answered from {senders}"
        placement = self.state.placements[delivery.carriers[0]]
        version = version_of(flow.probe.source)
        gateways = placement.owners if is_new else self._gateways_of(flow)
        owners = [GATEWAYS[name][version] for name in gateways]
        hidden = (placement.session_addresses or owners) if is_new else (*placement.session_addresses, *owners)
        sources = delivery.sources or [(address, 0) for address in hidden]
        hosts = owners if delivery.host == ON_GATEWAY else [delivery.host]
        houses = {HOUSES[name] for name in gateways} if flow.probe.is_inbound else {1}
        for each in arrivals:
            if each.house not in houses:
                return f"arrives in house {each.house}, although its pool is on {placement.owners}"
            if each.host not in hosts or delivery.port not in (0, each.port):
                return f"arrives at {each.host} {each.port}, not at {hosts} {delivery.port}"
            if (each.source, 0) not in sources and (each.source, each.source_port) not in sources:
                return f"arrives from {each.source} {each.source_port}, not from {sources}"
        return ""

    def _losses(self, last_round):
        with self.traffic.lock:
            for flow in self._flows:
                rounds = {each for each in flow.sent if self._unchecked_round <= each <= last_round}
                if self.state.model.expects(flow.probe) == BLOCKED:
                    if self._step.startswith("reload-ruleset"):  # reference/firewall.md: its lists apply for now
                        continue
                    if self._before.model.expects(flow.probe) == BLOCKED and rounds & flow.arrivals.keys():
                        yield f"{flow} was admitted for a moment: {_since(flow.arrivals, min(rounds))}"
                elif self._promise(flow) == Promise.LOSSLESS:
                    if lost := rounds - flow.answers.keys():
                        yield f"{flow} has lost {len(lost)} of {len(rounds)}, from number {min(lost) - min(rounds)}"
                    elif len(paths := _since(flow.arrivals, min(rounds))) > 1:
                        yield f"{flow} has changed its translation: {paths}"

    def _check_home_line(self, *scripts):
        """Check and return what the router got since the last call, while the hosts had these models' scripts."""
        leaks = Counter(self.traffic.take_leaks())
        # outbound.md: a host that is taken off the list may use the home line at once, also in mid-translation.
        unlisted = self._before.model.outbound.keys() - self.state.model.outbound.keys()
        for leak, count in leaks.items():
            is_host = leak.source in (*HOSTS[4], *HOSTS[6])
            is_free = is_host and not all(leak.source in each.confined() for each in scripts)
            is_released = unlisted and (leak.source in unlisted or not is_host)
            if not (leak.port == PEER_PORT and (is_free or is_released)):
                self._report("home line", [f"{count} of {leak}"])
        return leaks

    def _renew_downloads(self):
        """Start a download from each served port. It stays in flight for the next two steps."""
        model = self.state.model
        self._end_downloads(self._downloads[0])
        started = []
        for ports in model.exposures:
            probes = (Probe(ports.protocol, x, 0, ports.public, ports.first) for x in CLIENTS[ports.version])
            probe = next((x for x in probes if isinstance(model.expects(x), Delivery)), None)
            if probe and ports.first in SERVICE_PORTS:
                started.append(self.traffic.open(probe, is_download=True))
        self._downloads = self._downloads[1], started
        if not self._violations:
            waiting = _until_none(lambda: (x for x in started if not x.streamed), FLOW_PATIENCE_S)
            self._report("served", (f"the download {each} does not start" for each in waiting))
        self.totals["downloads"] += len(started)

    def _end_downloads(self, *groups):
        for group in groups:
            while group:
                self.traffic.end(group.pop())


def _ports_of(row):
    mapping = row["mapping"]
    version = version_of(mapping["to"])
    return Ports(version, mapping["address"], mapping["protocol"], mapping["port"], mapping["end_port"])
