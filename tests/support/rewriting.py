"""Imports the modules of a package with rewritten code, for the programs that watch what tests and seeds reach."""

import sys
from collections.abc import Callable, Mapping
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType


def rewrite_imports(package: str, compile_: Callable[[bytes, str], CodeType], names: Mapping[str, object]) -> None:
    """Let `compile_` turn the source and the path of each module into its code. Each module also gets these globals.

    Nothing may have imported the package before.
    """

    class Loader(SourceFileLoader):
        def exec_module(self, module: object) -> None:
            vars(module).update(names)
            exec(compile_(self.get_data(self.path), self.path), vars(module))

    class Finder:
        @staticmethod
        def find_spec(name: str, path: list[str] | None, target: object = None) -> ModuleSpec | None:
            spec = PathFinder.find_spec(name, path) if f"{name}.".startswith(f"{package}.") else None
            if spec is None or not isinstance(spec.loader, SourceFileLoader):
                return None
            spec.loader = Loader(name, str(spec.origin))
            return spec

    assert package not in sys.modules
    sys.meta_path.insert(0, Finder)
