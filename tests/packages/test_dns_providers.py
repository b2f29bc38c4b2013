"""Two servers from the packages, with one name at a stand-in for Cloudflare and one behind the manual's Lexicon hook.

The hook drives PowerDNS's HTTP API. The site has no route to the internet. The tests run in order.
"""

import ssl
from urllib.parse import urlsplit

import pytest
import trustme

from orchestrator.notify.servers._providers import cloudflare, hook
from tests.docs.pages import read_page
from tests.name_server import NAME, ZONE
from tests.notify.cloudflare_api import TOKEN, CloudflareApi
from tests.notify.receivers import inside
from tests.packages.built import debian
from tests.packages.home_site import CLIENT, SERVER, download
from tests.packages.several_servers import ADDRESSES, SECOND, SeveralServers

pytestmark = [pytest.mark.root, pytest.mark.servers, pytest.mark.chaos, pytest.mark.timeout(900)]

FOREIGN, HOOKED = "192.0.2.99", f"shop.{ZONE}"
API_HOST = urlsplit(cloudflare.API).hostname
POWERDNS = "pdns-server pdns-backend-sqlite3 sqlite3"
POWERDNS_SETTINGS = f"""launch=gsqlite3
gsqlite3-database=/var/lib/powerdns/db
security-poll-suffix=
local-address=127.0.0.1
api=yes
api-key={TOKEN}
webserver-address=0.0.0.0
webserver-allow-from=0.0.0.0/0
"""
START_POWERDNS = f"""apt-get install --no-install-recommends {POWERDNS}
sqlite3 /var/lib/powerdns/db < /usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql
pdnsutil create-zone {ZONE}
pdnsutil add-record {ZONE} shop A 60 {FOREIGN}
systemd-run pdns_server --socket-dir=/run
ufw allow 8081/tcp
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    ca, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert(API_HOST).configure_cert(tls)
    recipe = read_page("docs/dns-providers.md").section("Lexicon")
    program = recipe.blocks("python")[0].replace("https://ns1.example.net", f"http://{ADDRESSES[SECOND]}:8081")
    debs = download(debian(), tmp_path_factory.mktemp("debs"), "lexicon", "publicsuffix", *POWERDNS.split())

    def prepare(host):
        host.receive(debs, "/var/cache/apt/archives")
        host.write("/usr/local/share/ca-certificates/test.crt", ca.cert_pem.bytes().decode())
        made.enter(host.name, recipe.blocks("sh")[0])
        host.write(f"{hook.FOLDER}/lexicon", program, 0o755)
        host.type(f"update-ca-certificates; echo {CLIENT} {API_HOST} >> /etc/hosts")

    with SeveralServers(tmp_path_factory.mktemp("providers")) as made:
        made.command_s = 300
        made.api = made.enter_context(inside(made.client.pid, CloudflareApi, tls, CLIENT, 443))
        made.api.put(FOREIGN)
        made.boot(SECOND)
        made.in_parallel(prepare, (SERVER, SECOND))
        made[SECOND].write("/etc/powerdns/pdns.d/test.conf", POWERDNS_SETTINGS)
        made.enter(SECOND, f"systemctl mask pdns\n{START_POWERDNS}")
        made.set_up_first()
        made.add_server(SECOND)
        yield made


def wait_listed(site, *servers):
    def at_powerdns():
        query = "select content from records where type = 'A'"
        return set(site[SECOND].ask("sqlite3", "-readonly", "/var/lib/powerdns/db", query).stdout.split())

    wanted = {FOREIGN, *(ADDRESSES[name] for name in servers)}
    site.wait(lambda: site.api.addresses() == wanted, f"{servers} at Cloudflare", 120)
    site.wait(lambda: at_powerdns() == wanted, f"{servers} at PowerDNS", 180)


def test_both_names_get_both_servers(site):
    site[SERVER].write("/root/token", f"{TOKEN}\n", 0o600)
    site.enter(SERVER, f"runuser --user=bgplb {hook.FOLDER}/lexicon list {HOOKED} < token")
    site.enter(SERVER, f"bgplb dns set {NAME} --provider cloudflare --key-file token")
    site.enter(SERVER, f"bgplb dns set {HOOKED} --hook lexicon --key-file token --ttl 60")
    wait_listed(site, SERVER, SECOND)
    site.wait(lambda: HOOKED in site[SECOND].ask("cat", "/etc/bgplb/dns.yaml").stdout, "the copy of the settings")


def test_the_survivor_removes_the_voters_records(site):
    site.asked = SECOND
    site.power_off(SERVER)
    wait_listed(site, SECOND)
    site.enter(SECOND, "bgplb dns show")
    assert TOKEN not in site.printed + site[SECOND].type("journalctl -o cat -u 'bgplb*'")
    assert not site[SECOND].type(f"grep -rlF {TOKEN} /var/lib/bgplb* || true")
