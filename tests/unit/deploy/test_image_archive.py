"""The release's archive with the images of several architectures."""

import hashlib
import json
import tarfile

from tests.support.repository.sources import REPOSITORY, load_script

oci = load_script(REPOSITORY / "deploy/image/oci.py")
NAME = "registry.example.net/bgplb:1"


def test_one_name_leads_to_each_architectures_own_image(tmp_path):
    digests = {}
    for machine, arch in oci.ARCHITECTURES.items():
        (root := tmp_path / arch).mkdir()
        (root / "program").write_text(arch)
        digests[arch] = oci.write(tmp_path / f"{arch}.tar", NAME, machine, {}, [oci.packed(root, {})])
    oci.combine(tmp_path / "all.tar", sorted(tmp_path.glob("*.tar")))
    with tarfile.open(tmp_path / "all.tar") as archive:

        def blob(descriptor):
            data = archive.extractfile(f"blobs/{descriptor['digest'].replace(':', '/')}").read()
            assert f"sha256:{hashlib.sha256(data).hexdigest()}" == descriptor["digest"]
            return data

        (named,) = json.load(archive.extractfile("index.json"))["manifests"]
        manifests = json.loads(blob(named))["manifests"]
        assert named["annotations"]["io.containerd.image.name"] == NAME
        assert {each["platform"]["architecture"]: each["digest"] for each in manifests} == digests
        assert len({blob(layer) for each in manifests for layer in json.loads(blob(each))["layers"]}) == 2
