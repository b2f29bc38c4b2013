"""The charts of a release, and the name of its image.

tests/e2e/install_the_chart/test_pods_release.py installs from them.
"""

import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from bgplb_lab import metallb

from orchestrator.version import RELEASE
from tests.support.pinned import pinned
from tests.support.repository.pages import install_steps
from tests.support.repository.sources import REPOSITORY
from tests.support.sites.built import in_release_script

pytestmark = pytest.mark.slow

IMAGE = "registry.example.net:5000/net/bgplb"


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    in_release_script(f"add_charts(Path('{folder}'), '{IMAGE}', Path('{folder}/scratch'))")
    return folder


def rendered(release, step):
    (command,) = install_steps()[step - 1]
    command = command.replace("helm install", f"{pinned('helm')} template").replace("SERVER", "203.0.113.10")
    output = subprocess.check_output(["sh", "-c", command], cwd=release, input="token", text=True)
    return list(filter(None, yaml.load_all(output, yaml.CSafeLoader)))


@pytest.mark.quick
def test_the_installation_has_at_most_six_steps_and_needs_no_clone():
    assert 0 < len(install_steps()) <= 6
    assert not [line for step in install_steps() for line in step if "deploy/" in line or line.startswith("make ")]


def test_the_packaged_chart_runs_the_releases_image(release):
    pods = [each["spec"]["template"]["spec"] for each in rendered(release, 4) if "template" in each.get("spec", {})]
    assert {each["image"] for pod in pods for each in pod["containers"]} == {f"{IMAGE}:{RELEASE}"}


def test_the_packaged_metallb_is_the_one_that_the_labs_run(release):
    _, *expected = metallb.render(Path(pinned("helm")), Path(pinned("metallb-chart")))
    assert rendered(release, 3) == expected


@pytest.mark.parametrize("image", ["bgplb", "team/bgplb", f"{IMAGE}:1.0", "https://example.net/bgplb", "example.net/B"])
def test_an_image_that_is_no_repository_is_refused_before_anything_is_built(image, tmp_path):
    command = [sys.executable, REPOSITORY / "deploy/debian/release.py", "--sign=key", f"--image={image}"]
    done = subprocess.run([*command, tmp_path / "out"], capture_output=True, text=True, check=False)
    assert (done.returncode, list(tmp_path.iterdir())) == (8, [])
    assert f"IMAGE={image}: must be a registry and a path without a tag" in done.stderr
