"""The compatibility layer: keeps the Python names of earlier releases working. Our own code never uses them.

It is an import hook, and lives here because every package imports `fsm`. No other module of `fsm` depends on it.
`tables/modules.py` has the first two tables, and the other files there share the third by package:

- `MODULES`: released module path to current path.
- `SPLIT`: current module to the modules that took over some of its released names. A released function without a
  successor lives on in the `_compat` package of `orchestrator` or `dataplane`, and is found this way too.
- `NAMES`: for each current module, its released names. Classes and functions to the left of the last part have their
  current names::

      "Duty": "Controller"                         a name in the module
      "Issued": "orchestrator.pki.folder:Issued"   a name that is now in another module
      "Controller.told": "on_update"               a method, attribute or field; subclasses may override it
      "LeaderLoop.turns": "pacer.progress"         a member that is now in a collaborator
      "Controller.sync_report": "MODULE:function"  a method or property that an adapter implements; if a subclass
                                                   overrides it, `function.on_override(subclass)` is called
      "Controller.on_update(place)": "key"         a keyword argument; a constructor is `Class.__init__`
      "Programs.script(name=ask)": "echo_client"   a string value of a method's argument

`tables/imports.py` is generated. It lists what a module no longer imports, which a program may patch there.
`tables/lengths.py` lists the named tuples that have grown.

Type checkers do not see these names, so mypy rejects them in our source. `tests/conftest.py` rejects them in tests.
"""

import sys

from fsm._compat.modules import Finder

sys.meta_path.insert(0, Finder)
