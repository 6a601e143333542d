"""Tells `checkpoint-store submit` what `flwr build` packs of an app. The app is not imported."""

from __future__ import annotations

import io
import json
import sys
import zipfile
from pathlib import Path

from . import compat


def main() -> None:
    """Print the bundle's paths and its pyproject.toml as a line of JSON, or exit with Flower's error."""
    try:
        content = compat.build_bundle(Path(sys.argv[1]))
    except Exception as error:
        sys.exit(str(error))

    with zipfile.ZipFile(io.BytesIO(content)) as bundle:
        print(json.dumps({"files": bundle.namelist(), "project": bundle.read("pyproject.toml").decode()}))
