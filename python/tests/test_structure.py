"""The modules of the package import each other without cycles."""

from __future__ import annotations

import ast
import unittest
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

SOURCE = Path(__file__).parents[1] / "src"


def module_name(path: Path) -> str:
    return ".".join(path.with_suffix("").parts).removesuffix(".__init__")


def imports(path: Path, code: str, modules: set[str]) -> Iterator[str]:
    """Yield the modules that a file imports anywhere, also inside functions and under `TYPE_CHECKING`."""
    package = ".".join(path.parent.parts)
    for node in ast.walk(ast.parse(code)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            origin = resolve_name("." * node.level + (node.module or ""), package)
            for alias in node.names:
                submodule = f"{origin}.{alias.name}"
                yield submodule if submodule in modules else origin


def find_cycle(sources: dict[Path, str]) -> list[str]:
    """Return the modules of one import cycle, each followed by one that it imports, or an empty list."""
    modules = {module_name(path) for path in sources}
    graph = {module_name(path): set(imports(path, code, modules)) for path, code in sources.items()}
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return list(reversed(error.args[1]))
    return []


class StructureTest(unittest.TestCase):
    def test_the_package_has_no_import_cycle(self) -> None:
        sources = {path.relative_to(SOURCE): path.read_text() for path in SOURCE.rglob("*.py")}
        self.assertIn(Path("checkpoint_store/store.py"), sources)
        self.assertEqual(find_cycle(sources), [])

    def test_a_cycle_is_found_through_every_form_of_import(self) -> None:
        for code in (
            "import package.outer",
            "from .. import outer",
            "from package.outer import Name",
            "if TYPE_CHECKING:\n    from ..outer import Name",
            "def lazy():\n    from ..outer import Name",
        ):
            with self.subTest(code):
                sources = {Path("package/outer.py"): "from . import inner", Path("package/inner/__init__.py"): code}
                self.assertEqual(set(find_cycle(sources)), {"package.outer", "package.inner"})
