"""One file of each backup format, as `bgplb backup` wrote it on the site of tests/e2e/restore/test_restore.py.

The site had the gateways gw-a and gw-b, and port 443 exposed on the server's address. Its CA was made for that run.
"""

from orchestrator.site.backup.archive import FORMAT
from tests.support.repository.sources import REPOSITORY

FOLDER = REPOSITORY / "tests/migrations/backups"
SAMPLES = {number: FOLDER / f"format-{number}.tar.gz" for number in range(1, FORMAT + 1)}
CURRENT = SAMPLES[FORMAT]
ADDRESS = "203.0.113.10"
