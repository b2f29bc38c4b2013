"""Two servers from the packages, with one name at a stand-in for Cloudflare and one behind the manual's Lexicon hook.

The hosts run Debian 13. The hook drives PowerDNS's HTTP API. The site has no route to the internet. The tests run
in order.
"""

import ssl
from urllib.parse import urlsplit

import pytest
import trustme

from tests.support.internals import CLOUDFLARE_API
from tests.support.name_server import NAME
from tests.support.notify.cloudflare_api import TOKEN, CloudflareApi
from tests.support.notify.receivers import inside
from tests.support.sites.home_site import CLIENT, SERVER
from tests.support.sites.lexicon import FOREIGN, HOOK, HOOKED, RECIPE, Lexicon, addresses_at_powerdns, start_powerdns
from tests.support.sites.several_servers import ADDRESSES, SECOND, SeveralServers

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(900)]

API_HOST = urlsplit(CLOUDFLARE_API).hostname


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    ca, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert(API_HOST).configure_cert(tls)
    lexicon = Lexicon(tmp_path_factory.mktemp("lexicon"))

    def prepare(host):
        lexicon.install(host, ADDRESSES[SECOND])
        host.write("/usr/local/share/ca-certificates/test.crt", ca.cert_pem.bytes().decode())
        host.type(f"update-ca-certificates; echo {CLIENT} {API_HOST} >> /etc/hosts")

    with SeveralServers(tmp_path_factory.mktemp("providers"), lexicon.system) as made:
        made.command_s = 300
        made.api = made.enter_context(inside(made.client.pid, CloudflareApi, tls, CLIENT, 443))
        made.api.put(FOREIGN)
        made.boot(SECOND)
        made.in_parallel(prepare, (SERVER, SECOND))
        start_powerdns(made[SECOND])
        made.enter(SECOND, "ufw allow 8081/tcp")
        made.set_up_first()
        made.add_server(SECOND)
        yield made


def wait_listed(site, *servers):
    wanted = {FOREIGN, *(ADDRESSES[name] for name in servers)}
    site.wait(lambda: site.api.addresses() == wanted, f"{servers} at Cloudflare", 120)
    site.wait(lambda: addresses_at_powerdns(site[SECOND]) == wanted, f"{servers} at PowerDNS", 180)


def test_both_names_get_both_servers(site):
    site[SERVER].write("/root/token", f"{TOKEN}\n", 0o600)
    site.enter(SERVER, f"runuser --user=bgplb {HOOK} list {HOOKED} < provider.key")
    site.enter(SERVER, f"bgplb dns set {NAME} --provider cloudflare --key-file token")
    site.enter(SERVER, RECIPE.blocks("sh")[1].replace("www.example.net", HOOKED))
    wait_listed(site, SERVER, SECOND)
    site.wait(lambda: HOOKED in site[SECOND].ask("cat", "/etc/bgplb/dns.yaml").stdout, "the copy of the settings")


def test_the_survivor_removes_the_voters_records(site):
    site.asked = SECOND
    site.power_off(SERVER)
    wait_listed(site, SECOND)
    site.enter(SECOND, "bgplb dns show")
    assert TOKEN not in site.printed + site[SECOND].type("journalctl -o cat -u 'bgplb*'")
    assert not site[SECOND].type(f"grep -rlF {TOKEN} /var/lib/bgplb* || true")
