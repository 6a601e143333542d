"""Compares this machine's packages with an app's `dependencies` (PEP 508)."""

from __future__ import annotations

import importlib.metadata


def warning(dependencies: list[str]) -> str | None:
    """Describe the dependencies that are not met, if any. Those of their extras are not checked."""
    try:
        problems = [problem for problem in map(_problem, dependencies) if problem]
    except ImportError:
        return "the app's dependencies cannot be checked; pip install packaging"
    return f"the app asks for {', '.join(problems)}; install that, or results may differ" if problems else None


def _problem(dependency: str) -> str | None:
    # flwr 1.22 does not install this package, and an app can run without it.
    from packaging.requirements import Requirement

    try:
        requirement = Requirement(dependency)
        if requirement.marker and not requirement.marker.evaluate():
            return None
        # A URL is left out, because it can hold a token.
        wanted = f"{requirement.name}{requirement.specifier}"
        version = importlib.metadata.version(requirement.name)
        return None if requirement.specifier.contains(version, prereleases=True) else f"{wanted} (found {version})"
    except importlib.metadata.PackageNotFoundError:
        return f"{wanted} (not installed)"
    except (TypeError, ValueError):
        return f"{str(dependency).partition(':')[0]} (cannot be checked)"
