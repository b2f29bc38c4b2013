"""Install the packages' Python, with its C library and OpenSSL, in a new folder: `own_python.py FOLDER`."""

import sys
import tempfile
from pathlib import Path

if __name__ == "__main__":
    sys.path[:1] = (str(Path(__file__).parents[3] / "deploy" / name) for name in ("debian", "image", "setup"))
    from contents import LOG
    from debian_archive import HOST_ARCH
    from parts import Parts
    from runtime import Runtime

    LOG.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as work:
        runtime = Runtime(home := Path(sys.argv[1]), Parts(HOST_ARCH, Path(work)))
        runtime.install(Path(work, "licences"))
        runtime.relocate(home)
