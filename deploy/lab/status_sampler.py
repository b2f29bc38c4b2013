"""Prints the verdict of `bgplb status` twice a second as JSON lines, without starting Python each time.

Run on an orchestrator host as `python -m bgplb_lab.status_sampler`.
"""

import json
import time
from collections.abc import Mapping

from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError
from orchestrator.client.status import fetch_status

SAMPLE_INTERVAL_S = 0.5


def main() -> None:
    """Print the `bgplb status` verdict as JSON lines until killed, each stamped with the time its query finished."""
    environment = Environment()
    while True:
        try:
            verdict: Mapping[str, object] = fetch_status(environment, None, None, None)["verdict"]
        except BgplbError as error:
            verdict = {"word": "UNKNOWN", "text": str(error), "reasons": []}
        print(json.dumps({"t_ns": time.monotonic_ns(), **verdict}), flush=True)
        time.sleep(SAMPLE_INTERVAL_S)


if __name__ == "__main__":
    main()
