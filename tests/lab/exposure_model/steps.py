"""Chooses random steps. A step is a line of text, which `Player.play` executes."""

from tests.lab.exposure_model.model import CLIENTS, EXTRA, GATEWAYS, HOSTS, LIST_FILES, ON_GATEWAY, PUBLIC

MAX_EXPOSURES = 7
WIDE_RANGES = ("32768-51799/udp", "51900-61000/udp")
"""Together they cover the ephemeral ports, except those of the tunnels."""
MODULES = ("nft_connlimit", "nft_hash")


def next_step(random, model, placements, powered_off, missing=()):
    if powered_off and random.random() < 0.6:
        return f"power-on {powered_off}"
    gateways = [each for each in GATEWAYS if each != powered_off]
    count = len(model.exposures)
    choices = [
        (4 * max(MAX_EXPOSURES - count, 0) + 2, lambda: _add(random)),
        (8, lambda: _outbound(random, model)),
    ]
    if count:
        exposure = random.choice(list(model.exposures.values()))
        choices += [
            (42, lambda: _change(random, exposure)),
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
            (1.5, lambda: f"power-off {random.choice(gateways)}"),
        ]
    weights, makers = zip(*choices, strict=True)
    return " ".join(random.choices(makers, weights)[0]().split())


def _module(name, missing):
    return f"{'gain' if name in missing else 'lose'}-module edge-1 {name}"


def _sometimes(random, probability, words):
    return words if random.random() < probability else ""


def _add(random):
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
        random.choice(("", "--keep-client-address", "--keep-client-address", _mode(random))),
    )
    return f"expose add {ports} {' '.join(words)}"


def _change(random, exposure):
    ports = exposure.ports
    same = _target(exposure.host, exposure.to_port if exposure.to_port != ports.first else 0, ports.version)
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
    host = random.choices((*HOSTS[version], ON_GATEWAY), (3, 2, 1))[0]
    is_remapped = "," not in ports and random.random() < 0.35
    return _target(host, 8000 if is_remapped else 0, version)


def _target(host, port, version):
    if port:
        host = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return f"--to {host} --ipv6" if version == 6 and host.startswith(ON_GATEWAY) else f"--to {host}"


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
    return f"expose outbound {host} {_sometimes(random, 0.3, f'--address {EXTRA[version]}')}"
