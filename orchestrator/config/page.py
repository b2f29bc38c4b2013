"""The live page's switch: page.yaml beside the orchestrator's configuration, written by `bgplb page`.

It is a file of its own because `bgplb init` generates orchestrator.yaml, and stops updating it once it is edited.
"""

from typing import Annotated

from pydantic import Field

from orchestrator.config.orchestrator import HostName
from orchestrator.config.problems import flag, setting
from orchestrator.config.sections import ListenAddress, Section

FILE = "page.yaml"


class PageSettings(Section):
    """Overrides `http.page` of the orchestrator's configuration."""

    enabled: bool = flag(..., "Serve the live page")
    listen: ListenAddress | None = setting(
        None, "Serve it also at this address, besides http.listen", allowed="ADDRESS:PORT or null"
    )
    names: Annotated[tuple[HostName, ...], Field(strict=False)] = setting(
        (), "Added to http.page_names", allowed="a list of lower-case names, such as status.example.net"
    )
