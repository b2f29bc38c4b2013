"""The commands of docs/guides/container.md."""

from tests.support.repository.pages import read_page

NESTED = {"storage-driver": "vfs", "exec-opts": ["native.cgroupdriver=cgroupfs"]}
"""The hosts are containers themselves, on an overlay and without D-Bus."""
PAGE = read_page("docs/guides/container.md")
LOAD, RUN, AT_BOOT, CHECK = PAGE.section("Start").blocks("sh")
(UP, USE_PODMAN), (REMOVE,) = (PAGE.section(name).blocks("sh") for name in ("Compose", "Remove"))
