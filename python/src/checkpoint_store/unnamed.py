"""Names the job of a script that has not named it."""

from __future__ import annotations

import hashlib
import os
import re
import sys
from collections.abc import Iterable
from pathlib import Path

from .errors import Refused

# Version 0.1.0 gave all such scripts the name `job`.
_NAMES = re.compile(r"job|unnamed-[0-9a-f]{12}")
_HOW_TO_NAME = "with the argument `job` or with CHECKPOINT_STORE_JOB"


def job_of_script() -> str:
    """Return a name that depends on the text and the arguments of the running script, but not on its path."""
    try:
        text = Path(vars(sys.modules["__main__"])["__file__"]).read_bytes()
    except (KeyError, OSError):
        raise Refused(f"this program is no script file, so name its job {_HOW_TO_NAME}") from None
    digest = hashlib.sha256(b"\0".join([text, *map(os.fsencode, sys.argv[1:])]))
    return f"unnamed-{digest.hexdigest()[:12]}"


def require_no_other(job: str, jobs: Iterable[str]) -> None:
    """Raise if one of the cluster's `jobs` may belong to an earlier version of the script that starts `job`."""
    if others := sorted(other for other in jobs if other != job and _NAMES.fullmatch(other)):
        raise Refused(
            f"this script names no job, and job {' or '.join(map(repr, others))} is from another script, other "
            f"arguments or an earlier version: name that job to continue it, or a new one to start, {_HOW_TO_NAME}"
        )
