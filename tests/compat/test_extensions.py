"""Subclasses, stand-ins, patches and imports that were written for an earlier release."""

import subprocess
import sys
import zipfile
from types import SimpleNamespace
from unittest import mock

from orchestrator.agents import controller, reconciler
from tests.compat.record_imports import lost_imports
from tests.compat.releases import REPOSITORY


def from_the_product(expression, **names):
    return eval(expression, {"__name__": "orchestrator.agents.runtime", **names})


async def test_helper_with_a_current_name_does_not_replace_a_released_override():
    class WithArgument(controller.Duty):
        async def begin(self):
            return self.setup("begun")

        def setup(self, word):
            return word

    class WithoutArgument(controller.Duty):
        async def begin(self):
            return await self.setup() + "un"

        async def setup(self):
            return "beg"

    class Derived(WithArgument):
        async def begin(self):
            return await super().begin()

    for duty in (WithArgument(), WithoutArgument(), Derived()):
        assert await duty.begin() == await from_the_product("duty.setup()", duty=duty) == "begun"


async def test_helper_with_a_released_name_does_not_become_an_override():
    class Current(controller.Controller):
        async def setup(self):
            return await self.act()

        async def act(self):
            return "helper"

    assert await Current().setup() == "helper"
    assert await from_the_product("each.after_apply()", each=Current()) is None


def test_stand_in_and_its_parts_answer_to_the_current_names():
    kernel = SimpleNamespace(put_back=mock.Mock(), nft=mock.Mock(in_the_way=mock.Mock()))
    reconciler.Reconciler(kernel, None, None, None)
    assert kernel.restore() is kernel.put_back.return_value
    assert kernel.nft.conflicts() is kernel.nft.in_the_way.return_value


def test_every_name_that_a_released_module_imported_is_still_there():
    assert list(lost_imports()) == [], "run: python -m tests.compat.record_imports"


def test_patch_of_a_name_that_a_module_imported_reaches_the_code_that_uses_it():
    before = dict(vars(reconciler))
    with mock.patch("orchestrator.agents.reconciler.PATIENCE_S", mock.sentinel.patience):
        assert [name in before for name, value in vars(reconciler).items() if value is mock.sentinel.patience] == [True]
    assert vars(reconciler) == before


def test_released_names_import_from_a_zip_archive(tmp_path):
    with zipfile.ZipFile(archive := tmp_path / "bgplb.zip", "w") as packed:
        for path in (REPOSITORY / "fsm").rglob("*.py"):
            packed.write(path, path.relative_to(REPOSITORY))
    program = "import sys; sys.path.insert(0, sys.argv[1]); import fsm.types, fsm.fence as f; f.execute_all; print(f)"
    assert str(archive) in subprocess.check_output([sys.executable, "-I", "-c", program, archive], text=True)
