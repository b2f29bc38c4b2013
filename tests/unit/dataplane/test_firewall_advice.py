"""The abbreviated commands for firewalld do what `--open-firewall` does, and fit in an agent's report."""

import subprocess

from dataplane.firewall.advice import allow_forwarding, allow_input
from dataplane.firewall.evaluation import Drop
from dataplane.firewall.host_rules import missing_rules
from dataplane.firewall.openings import Opening
from dataplane.nft.listing import base_chains
from orchestrator.monitor.path.layout import MAX_TEXT

RULESET = "table inet firewalld {{\n\tchain filter {{\n\t\ttype filter hook {} priority 10; policy drop;\n\t}}\n}}"


def test_advice_for_firewalld_runs_the_rules_that_setup_adds(tmp_path):
    (program := tmp_path / "firewall-cmd").write_text('#!/bin/sh\necho firewall-cmd "$@"')
    program.chmod(0o755)
    for hook in ("forward", "input"):
        (base,) = base_chains(ruleset := RULESET.format(hook))
        drop = Drop(base, base)
        fix = allow_forwarding(drop, "bgplb-") if hook == "forward" else allow_input(drop, "udp", 3784, "bgplb-*")
        ran = subprocess.check_output(["/bin/sh", "-ec", fix], env={"PATH": str(tmp_path)}, text=True).splitlines()
        assert ran == [str(rule) for rule in missing_rules(ruleset, [Opening("udp", 3784, in_tunnel=True)])]
        assert len(ran) > 3 and len(fix) <= MAX_TEXT
