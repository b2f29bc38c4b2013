"""Chooses random steps. A step is a line of text, which `Player.play` executes."""

from dataclasses import replace

from tests.e2e.expose_services.exposure_model.model import (
    CLIENTS,
    EXTRA,
    HOSTS,
    LIST_FILES,
    NAME,
    ON_GATEWAY,
    PUBLIC,
    parse,
)

MAX_EXPOSURES = 7
WIDE_RANGES = ("32768-51799/udp", "51900-61000/udp")
"""Together they cover the ephemeral ports, except those of the tunnels."""
MODULES = ("nft_connlimit", "nft_hash")


def next_step(random, model, placements, missing=()):
    while True:
        step = " ".join(_any_step(random, model, placements, missing).split())
        if not step.startswith("expose add") or _is_predictable(parse(step.split()[1:]), model, placements):
            return step


def _is_predictable(command, model, placements):
    """The player runs scripts only in the first house, and expects an accepted port to be served."""
    after = model.after(command, placements)
    for ports in model.selected(command, placements):
        own = after.exposures[ports]
        related = [x for x in after.exposures.values() if x is own or _may_share(x, own, command, placements)]
        is_elsewhere = any(
            x.needs_lan and not after.is_unclear(x) and 2 in after.allowed_houses(x.ports) for x in related
        )
        if not after.is_served(ports) or (is_elsewhere and any(x.keeps_address for x in related)):
            return False
    return True


def _may_share(one, other, command, placements):
    is_shared = one.ports in placements and placements[one.ports] == placements.get(other.ports)
    return is_shared or (command.share_pool and one.host == other.host)


def _any_step(random, model, placements, missing):
    powered_off = model.powered_off
    if powered_off and random.random() < 0.6:
        return f"power-on {powered_off}"
    gateways = [each for each in model.gateways if each != powered_off]
    if model.stopped and random.random() < 0.6:
        return f"start-service worker-{1 + (HOSTS[4][1] in model.stopped)}"
    if model.stopped or not all(map(model.is_served, model.exposures)):  # `expose` would wait in vain
        return f"{random.choice(('flush-ruleset', 'flush-conntrack'))} {random.choice(['edge-1', *gateways])}"
    count = len(model.exposures)
    choices = [
        (4 * max(MAX_EXPOSURES - count, 0) + 2, lambda: _add(random, model)),
        (8, lambda: _outbound(random, model)),
    ]
    if count:
        exposure = random.choice(list(model.exposures.values()))
        choices += [
            (42, lambda: _change(random, exposure)),
            (12, lambda: _again(exposure, _place(random, model))),
            (10, lambda: _again(exposure, _backup(random, exposure.ports.text, exposure.ports.version))),
            (4, lambda: _mark(random.choice(model.gateways), model)),
            (6 * _is_named(model), lambda: f"give-name worker-{2 - model.named}"),
            (2 * count, lambda: _remove(random, exposure.ports, placements)),
            (6, lambda: f"flush-ruleset {random.choice(['edge-1', *gateways])}"),
            (5, lambda: f"save-ruleset {random.choice(['edge-1', 'edge-1', *gateways])}"),
            (7, lambda: f"reload-ruleset {random.choice(['edge-1', 'edge-1', *gateways])}"),
            (4, lambda: _module(random.choice(MODULES), missing)),
            (8, lambda: f"flush-conntrack {random.choice(['edge-1', 'worker-1', 'worker-2', *gateways])}"),
            (3, lambda: f"restart {random.choice(['edge-1', 'orch-1', *gateways])}"),
        ]
    if count and not powered_off:
        choices += [
            (10, lambda: f"move {random.choice(sorted({each.pool for each in placements.values()}))}"),
            (5, lambda: f"take-address worker-{random.choice((1, 2))}"),
            (1.5 * model.houses**2, lambda: f"power-off {random.choice(gateways)}"),
        ]
        choices += [
            (5, lambda x=index: f"stop-service worker-{x + 1}")
            for index in range(2)
            if _can_stop(index, model, placements)
        ]
    weights, makers = zip(*choices, strict=True)
    return random.choices(makers, weights)[0]()


def _is_named(model):
    return any(backend.host == NAME for each in model.exposures.values() for backend in each.backends)


def _can_stop(index, model, placements):
    """Return whether a host has a backup or is one, and all ports of each pool then fare alike and notice it."""
    after = replace(model, stopped=frozenset(hosts[index] for hosts in HOSTS.values()))
    affected = [x for x in model.exposures.values() if not all(after.works(y, "gw-a") for y in x.backends)]
    if any(each.ports.text in WIDE_RANGES for each in affected):  # `--check host`
        return False
    pools = [placements[each.ports].pool for each in affected]
    is_shared = any(placements[ports].pool in pools for ports in model.exposures.keys() - {x.ports for x in affected})
    backups = {(pool, each.backup) for pool, each in zip(pools, affected, strict=True)}
    return any(each.backup for each in affected) and not is_shared and len(backups) == len(set(pools))


def _mark(gateway, model):
    return f"{'no-' * (gateway in model.backup_gateways)}backup {gateway}"


def _place(random, model):
    order = random.sample(model.gateways, random.choice((1, 2, 2, len(model.gateways))))
    return random.choices((f"--via {','.join(order)}", f"--lan {order[0]}", "--via any"), (4, model.houses**2, 1))[0]


def _backup(random, ports, version):
    if ports in WIDE_RANGES or random.random() < 0.15:
        return "--backup none"
    host = random.choices((*HOSTS[version], NAME, ON_GATEWAY), (2, 4, 1, 1))[0]
    return f"--backup {_with_port(host, 8000 if ',' not in ports and random.random() < 0.3 else 0)}"


def _again(exposure, options):
    ports = exposure.ports
    address = f"--address {ports.address}" if ports.address else ""
    return f"expose add {ports.text} {_same_target(exposure)} {options} {address}"


def _same_target(exposure):
    port = exposure.to_port if exposure.to_port != exposure.ports.first else 0
    return _target(exposure.host, port, exposure.ports.version)


def _module(name, missing):
    return f"{'gain' if name in missing else 'lose'}-module edge-1 {name}"


def _sometimes(random, probability, words):
    return words if random.random() < probability else ""


def _add(random, model):
    version = random.choice((4, 4, 6))
    numbers = random.choice(("7000", "7000", "7001", "7000,7001", "7100-7102"))
    ports = f"{numbers}/{random.choice(('tcp', 'udp', 'tcp+udp'))}"
    ports = _sometimes(random, 0.1, random.choice(WIDE_RANGES)) or ports
    words = (
        _random_target(random, ports, version),
        _sometimes(random, 0.3, f"--address {random.choice((PUBLIC, EXTRA, EXTRA))[version]}"),
        _sometimes(random, 0.3, "--share-pool"),
        _sometimes(random, 0.9, "--check-interval 1"),  # the command waits for three checks
        _sometimes(random, 0.3, _restriction(random, ports, version)),
        random.choice(("", "--keep-client-address", "--no-keep-client-address", _mode(random))),
        _sometimes(random, 0.95 if model.houses > 1 else 0.15, _place(random, model)),
        _sometimes(random, 0.2, _backup(random, ports, version)),
    )
    return f"expose add {ports} {' '.join(words)}"


def _change(random, exposure):
    ports = exposure.ports
    same = _same_target(exposure)
    options = (
        _random_target(random, ports.text, ports.version),
        f"{same} {_mode(random)}",
        f"{same} {_restriction(random, ports.text, ports.version)}",
        _restriction(random, ports.text, ports.version),
    )
    address = f"--address {ports.address}" if ports.address else ""
    return f"expose add {ports.text} {random.choice(options)} {address}"


def _random_target(random, ports, version):
    if ports in WIDE_RANGES:
        return f"--to {random.choice(HOSTS[version])} --check host"
    host = random.choices((*HOSTS[version], ON_GATEWAY, NAME), (3, 2, 1, 1))[0]
    is_remapped = "," not in ports and random.random() < 0.35
    return _target(host, 8000 if is_remapped else 0, version)


def _target(host, port, version):
    return f"--to {_with_port(host, port)}" + " --ipv6" * (version == 6 and host in (ON_GATEWAY, NAME))


def _with_port(host, port):
    return host if not port else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _mode(random):
    modes = (
        "--keep-client-address",
        "--keep-client-address --spread 1",
        "--no-keep-client-address",
        "--keep-connections",
        "--no-keep-connections",
        "--spread 2",
        "--spread 2 --no-keep-connections --no-keep-client-address",
        "--share-pool",
    )
    return random.choice(modes)


def _restriction(random, ports, version):
    indices = random.sample(range(3), random.choice((1, 2)))
    allowed = ",".join(clients[index] for clients in CLIENTS.values() for index in indices)
    client = random.choice(CLIENTS[version])
    file = random.choice(list(LIST_FILES))
    # Ended UDP flows count as connections for minutes, so only TCP gets a limit that the probes reach.
    limit = random.choice(("5000", "500/s") if "udp" in ports else ("12", "16"))
    narrower = (
        f"--allow {allowed}",
        f"--allow-file {file}",
        f"--deny {client}",
        f"--deny-file {file}",
        f"--limit {limit}",
    )
    wider = ("--allow any", f"--undeny {client}", "--deny none", "--deny-file none", "--limit none")
    return random.choice((*narrower, *narrower, *wider))


def _remove(random, ports, placements):
    if random.random() < 0.3:
        return f"expose remove {placements[ports].pool}"
    if ports.address:
        return f"expose remove {ports.text} --address {ports.address}"
    return f"expose remove {ports.text} {'--ipv6' if ports.version == 6 else ''}"


def _outbound(random, model):
    version = random.choice((4, 4, 6))
    host = random.choice(HOSTS[version])
    if host in model.outbound and random.random() < 0.85:
        return f"expose outbound {host} --remove"
    lan = "--lan gw-a" if model.houses > 1 else ""
    return f"expose outbound {host} {lan} {_sometimes(random, 0.3, f'--address {EXTRA[version]}')}"
