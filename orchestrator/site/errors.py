"""Turns the expected failures of the setup workflows into BgplbError, the only error that they raise."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from orchestrator.client.errors import BgplbError, ExitCode


@contextmanager
def folder_errors(folder: Path) -> Iterator[None]:
    """Convert file errors in a certificate folder to BgplbError."""
    try:
        yield
    except FileExistsError as error:
        if error.errno is not None:  # raised by the OS, not by `Folder`
            raise BgplbError(ExitCode.BAD_INPUT, f"{folder}: exists and is not a folder") from error
        text = f"{error}: a new CA would invalidate all its certificates; use 'bgplb pki renew' instead"
        raise BgplbError(ExitCode.REFUSED, text) from error
    except FileNotFoundError as error:
        raise BgplbError(ExitCode.NOT_FOUND, _missing(folder, Path(error.filename or folder))) from error
    except (OSError, ValueError) as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"{folder}: {error}") from error


def _missing(folder: Path, file: Path) -> str:
    """Return the error message for a missing PKI file, with the fix."""
    if file.name == "ca.key":
        return f"{file} is missing and is needed to sign certificates: restore it and try again"
    if file.name != "ca.pem" and file.suffix in (".pem", ".key"):
        return f"{file} is missing: restore it, or remove {file.with_suffix('.pem')} too to get a new pair"
    return f"{folder} has no CA ({file.name}); 'bgplb pki init' creates one"
