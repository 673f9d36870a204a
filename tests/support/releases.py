"""Releases of a program, each in a file of its own."""

import atexit
import importlib.util
import shutil
import sys
import tempfile
from functools import cache
from pathlib import Path


@cache
def _folder():
    atexit.register(shutil.rmtree, folder := tempfile.mkdtemp(prefix="epaxos-releases-"))
    return folder


def edited(source, texts):
    """`texts` are old and new ones in turn."""
    for old, new in zip(texts[::2], texts[1::2], strict=True):
        assert old in source, old
        source = source.replace(old, new)
    return source


def module_of(source, name="shop_of_test"):
    """Import a source as the module `name`, in place of the last release."""
    path = Path(tempfile.mkdtemp(dir=_folder()), f"{name}.py")
    path.write_text(source, encoding="utf-8")
    spec = importlib.util.spec_from_file_location(name, path)
    sys.modules[name] = module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
