"""Save the files that a release writes outside a lab's daemons: `python -m tests.migrations.record_host VERSION`.

A fixture has what the `WRITERS` add to the sample backup or change in it, with each byte as one character.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.backup_samples import SAMPLES
from tests.support.releases import install

HOSTS = Path(__file__).with_name("hosts")
WRITERS = ("write_host_files.py", "write_records.py", "write_homes.py")
"""They use the Python names of the release that is being recorded. The fixtures of earlier ones never change."""


def unpack_backup(folder):
    subprocess.run(["tar", "--no-same-owner", "-xf", SAMPLES[1], "-C", folder, "etc"], check=True)


def read_tree(folder):
    files = filter(Path.is_file, folder.rglob("*"))
    return {str(path.relative_to(folder)): path.read_bytes().decode("latin-1") for path in files}


def restore(release, folder):
    unpack_backup(folder)
    for name, text in json.loads((HOSTS / f"{release}.json").read_text()).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(text.encode("latin-1"))


def main(release):
    with tempfile.TemporaryDirectory() as code, tempfile.TemporaryDirectory() as host:
        python = Path(install(release, Path(code))).with_name("python")
        unpack_backup(host)
        before = read_tree(Path(host))
        for script in WRITERS:
            subprocess.run([python, "-I", Path(__file__).with_name(script), host], check=True)
        written = dict(read_tree(Path(host)).items() - before.items())
    (HOSTS / f"{release}.json").write_text(json.dumps(written, indent=1, sort_keys=True) + "\n")


if __name__ == "__main__":
    main(sys.argv[1])
