"""Runs `bgplb` once for each JSON line of arguments, in a fork, which saves the imports of every start."""

import json
import os
import sys
import tempfile
from importlib import import_module

from orchestrator.cli.main import COMMANDS, main


def run(words):
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
        if (child := os.fork()) == 0:
            os.dup2(output.fileno(), 1)
            os.dup2(errors.fileno(), 2)
            sys.argv = ["bgplb", *words]
            try:
                main()
            except SystemExit as end:
                sys.stdout.flush()
                os._exit(end.code or 0)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        output.seek(0)
        errors.seek(0)
        return code, output.read(), errors.read()


if __name__ == "__main__":
    for name in ("expose", "status", "pool", "gateway"):
        import_module(COMMANDS[name].partition(":")[0])
    for line in sys.stdin:
        print(json.dumps(run(json.loads(line))), flush=True)
