"""Writes the reference of the Python SDK with pdoc, and fails if a public name has no docstring.

It imports pdoc and the SDK, so `site.book` runs it in the virtual environment of the SDK's tests.
"""

import builtins
import pkgutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import funk_cluster
from pdoc import doc, doc_ast, render

from ..arguments import parser_of

PACKAGE = funk_cluster.__name__
# The constructors of classes that only the SDK instantiates have one of these.
INTERNAL_PARAMETERS = {"session", "derive"}


def is_public(member: doc.Doc[Any]) -> bool:
    if not member.taken_from[0].startswith(PACKAGE):
        return False
    if member.name == "__init__":
        return not INTERNAL_PARAMETERS & member.signature.parameters.keys()
    return not member.name.startswith("_")


def flatten(cls: doc.Class) -> None:
    """Lists inherited members as the class's own. pdoc would leave out those of private base classes, such as `Entity.set`."""
    cls.members = {name: member for name, member in sorted(cls.members.items()) if is_public(member)}
    cls.own_members = list(cls.members.values())
    cls.inherited_members = {}
    cls.bases = [base for base in cls.bases if not base[0].startswith(PACKAGE) or base[1] in funk_cluster.__all__]


def imported_docstring(variable: str) -> str:
    """The docstring of a variable that a private module defines, such as the alias `Term`. pdoc does not follow its import."""
    private = [module for name, module in sys.modules.items() if name.startswith(f"{PACKAGE}._") and hasattr(module, variable)]
    return "".join(doc_ast.walk_tree(module).var_docstrings.get(variable, "") for module in private)


def undocumented(item: doc.Doc[Any]) -> Iterator[str]:
    text = item.docstring
    if isinstance(item, doc.Class):
        # The docstring of a base class does not count.
        text = text and item.obj.__doc__
    if not text:
        yield item.fullname
    for name, member in getattr(item, "members", {}).items():
        if not name.startswith("_"):
            yield from undocumented(member)


def main(output: Path) -> int:
    # The alias refers to itself by name, and pdoc evaluates it also in modules that do not import that name.
    vars(builtins)["Term"] = funk_cluster.Term
    submodules = [f"{PACKAGE}.{found.name}" for found in pkgutil.iter_modules(funk_cluster.__path__) if not found.name.startswith("_")]
    modules = {name: doc.Module.from_name(name) for name in [PACKAGE, *submodules]}
    modules[PACKAGE].submodules = [modules[name] for name in submodules]
    for module in modules.values():
        for member in module.members.values():
            if isinstance(member, doc.Class):
                flatten(member)
            elif isinstance(member, doc.Variable) and not member.docstring:
                member.docstring = imported_docstring(member.name)

    missing = [name for module in modules.values() for name in undocumented(module)]
    for name in missing:
        print(f"{name} is public: give it a docstring", file=sys.stderr)
    if missing:
        return 1

    render.configure(docformat="markdown", show_source=False, template_directory=Path(__file__).with_name("templates"))
    (output / PACKAGE).mkdir(parents=True, exist_ok=True)
    for name, module in modules.items():
        (output / f"{name.replace('.', '/')}.html").write_text(render.html_module(module, modules), encoding="utf-8")
    (output / "index.html").write_text(render.html_index(modules), encoding="utf-8")
    (output / "search.js").write_text(render.search_index(modules), encoding="utf-8")
    return 0


if __name__ == "__main__":
    parser = parser_of(__doc__)
    parser.add_argument("folder", type=Path)
    sys.exit(main(parser.parse_args().folder))
