"""Turns each public item into Rust code that compiles only while the item keeps its shape."""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace

from .exceptions import Exceptions
from .index import Item, Json, untag
from .syntax import Printer, UnnameableError, angled

AUTO_TRAITS = {"Send", "Sync"}
IGNORED_TRAITS = {"Drop", "StructuralPartialEq", "TrivialClone"}
# Prost derives these traits only while the fields of a message allow it.
FIELD_DEPENDENT_TRAITS = {"Copy", "Eq", "Hash"}


def checks(printer: Printer, exceptions: Exceptions) -> Iterator[str]:
    """Yields the statements that check the printer's item, apart from the listed exceptions."""
    item = printer.item
    key = item.definition()
    path = printer.index.path(key)
    if exceptions.lists(path, "removed"):
        return
    if item.kind in ("function", "constant", "static"):
        if not exceptions.lists(path, "changed"):
            yield _value(printer, item, path)
    elif item.kind == "trait":
        yield from _trait(printer, printer.index.type_paths[key], exceptions)
    elif key in printer.index.type_paths:
        name, generics = printer.index.type_paths[key], item.inner["generics"]
        printer = replace(printer, self_type=name + angled([param["name"] for param in generics["params"]]))
        params, predicates = printer.generics(generics)
        if shape := _shape(printer, name, exceptions):
            yield f"{{ fn f{angled(params)}(x: &{printer.self_type}){_where(predicates)} {{ {shape} }} }}"
        yield from _impls(printer, item.children(item.inner.get("impls", [])), exceptions)


def _public_path(printer: Printer, *members: str) -> str:
    """Returns the path by which an exception names the printer's item, or one of its members."""
    return "::".join([printer.index.path(printer.item.definition()), *members])


def _is_checked(printer: Printer, member: Item, exceptions: Exceptions) -> bool:
    return not exceptions.lists(_public_path(printer, member.name), "removed", "changed")


def _word(code: str) -> str:
    """Returns a pattern for `code` that matches no longer name."""
    return rf"{re.escape(code)}(?!\w)"


def _where(predicates: list[str]) -> str:
    return f" where {', '.join(predicates)}" if predicates else ""


def _type_or_wildcard(printer: Printer, type_: Json) -> str:
    try:
        return printer.type(type_)
    except UnnameableError:
        return "_"


def _shape(printer: Printer, name: str, exceptions: Exceptions) -> str:
    """Checks the fields or variants of the value `x`."""
    item = printer.item
    if item.kind == "type_alias":
        return f"exact(x).is::<{_type_or_wildcard(printer, item.inner['type'])}>()"
    if item.kind == "struct":
        arms = [_pattern(printer, item, name, exceptions)]
    else:
        declared = item.children(item.inner["variants"])
        offered = [one for one in declared if printer.index.is_offered(_word(f"{name}::{one.name}"), one)]
        variants = [variant for variant in offered if _is_checked(printer, variant, exceptions)]
        arms = [_pattern(printer, variant, f"{name}::{variant.name}", exceptions) for variant in variants]
        is_exhaustive = item.is_exhaustive() and not exceptions.lists(_public_path(printer), "extended")
        arms += [] if is_exhaustive and len(offered) == len(declared) else ["_ => {}"]
    return "" if arms == [f"{name} {{ .. }} => {{}}"] else f"match x {{ {' '.join(arms)} }}"


def _pattern(printer: Printer, item: Item, path: str, exceptions: Exceptions) -> str:
    kind, content = untag(item.inner["kind"])
    if content is None:
        return f"{path} => {{}}" if item.kind == "variant" else f"{path} {{}} => {{}}"
    declared = item.children(content if kind == "tuple" else content["fields"])
    binding = rf"{re.escape(path)} \{{[^}}]* "
    offered = [field for field in declared if printer.index.is_offered(binding + _word(field.name), field)]
    owner = _public_path(printer, item.name) if item.kind == "variant" else _public_path(printer)
    fields = [field for field in offered if not exceptions.lists(f"{owner}::{field.name}", "removed")]
    has_private = None in content if kind == "tuple" else content["has_stripped_fields"]
    has_private |= len(offered) < len(declared)
    # Braces also match tuples, and unlike parentheses they work through a type alias.
    names = [f"_{field.name}" if kind == "tuple" else field.name for field in fields]
    bindings = [f"{name[1:]}: {name}" if kind == "tuple" else name for name in names]
    bindings += [".."] if has_private or not item.is_exhaustive() or exceptions.lists(owner, "extended") else []
    types = [
        f"{name}: {type_}"
        for name, field in zip(names, fields, strict=True)
        if not exceptions.lists(f"{owner}::{field.name}", "changed")
        and (type_ := _type_or_wildcard(printer, field.inner)) != "_"
    ]
    return f"{path} {{ {', '.join(bindings)} }} => " + (f"typed!({', '.join(types)})," if types else "{}")


def _value(printer: Printer, item: Item, path: str, *scopes: Json) -> str:
    """Checks a function or constant. `scopes` has the generics of the enclosing `impl`."""
    if item.kind != "function":
        # The length of a constant table, such as the list of metrics, is part of its value.
        if array := item.inner["type"].get("array"):
            return f"let _: &[{_type_or_wildcard(printer, array['type'])}] = &{path};"
        check = f"let _: &{_type_or_wildcard(printer, item.inner['type'])} = &{path};"
        params, predicates = printer.generics(*scopes)
        return f"{{ fn f{angled(params)}(){_where(predicates)} {{ {check} }} }}" if params else check
    try:
        return _function(printer, item, path, *scopes)
    except UnnameableError as error:
        return f"let _ = {path}; // {error} has no public path"


def _function(printer: Printer, item: Item, path: str, *scopes: Json) -> str:
    signature, header = item.inner["sig"], item.inner["header"]
    params, predicates = printer.generics(*scopes, item.inner["generics"])
    inputs = [printer.type(type_) for _, type_ in signature["inputs"]]
    is_nameable = not signature["output"] or _type_or_wildcard(printer, signature["output"]) != "_"
    output = printer.output(signature["output"]) if is_nameable else " -> impl Sized"
    if is_nameable and inputs and signature["inputs"][0][0] == "self" and inputs[0][0] == "&" and inputs[0][1] != "'":
        # Outside of an `impl`, a result that borrows from `self` needs a named lifetime.
        borrowed = replace(printer, elided_lifetime="'this").output(signature["output"])
        if borrowed != output:
            params, inputs[0], output = ["'this", *params], f"&'this {inputs[0][1:]}", borrowed
    qualifiers = "const " * header["is_const"] + "async " * header["is_async"]
    if item.name == "with_interceptor":
        # Tonic's `T::Error` becomes ambiguous when the bounds of the method join those of its impl.
        qualified = "<T as tonic::client::GrpcService<tonic::body::Body>>::Error"
        predicates = [predicate.replace("T::Error", qualified) for predicate in predicates]
    pointer = f"fn({', '.join(inputs)}){output}"
    if not (params or qualifiers or "impl " in pointer or "'_" in path):
        return f"let _: {pointer} = {path};"
    names = [chr(ord("a") + position) for position in range(len(inputs))]
    arguments = ", ".join(f"{name}: {type_}" for name, type_ in zip(names, inputs, strict=True))
    call = f"{path}({', '.join(names)})" + ".await" * header["is_async"]
    return f"{{ {qualifiers}fn f{angled(params)}({arguments}){output}{_where(predicates)} {{ {call} }} }}"


def _impls(printer: Printer, impls: list[Item], exceptions: Exceptions) -> Iterator[str]:
    bounds: dict[tuple[str, str], list[str]] = defaultdict(list)
    for impl in impls:
        if impl.inner["blanket_impl"] or impl.inner["is_negative"]:
            continue
        try:
            type_ = printer.type(impl.inner["for"])
            inner = replace(printer, self_type=type_)
            params, predicates = inner.generics(impl.inner["generics"])
            if not impl.inner["trait"]:
                for member in impl.children(impl.inner["items"]):
                    path = f"<{type_}>::{member.name}"
                    if _is_checked(printer, member, exceptions) and printer.index.is_offered(_word(path), member, impl):
                        yield _value(inner, member, path, impl.inner["generics"])
            elif bound := _bound(inner, impl):
                if exceptions.lists(f"{_public_path(printer)} as {bound}", "removed"):
                    continue
                if not printer.index.is_offered(rf"{re.escape(type_)}:.* {_word(bound)}", impl):
                    continue
                generics = f"[{', '.join(params)}] [{', '.join(predicates)}] " if params else ""
                bounds[generics, type_].append(bound)
        except UnnameableError as error:
            yield f"// {error} has no public path"
    for (generics, type_), traits in bounds.items():
        yield f"implements!({generics}{type_}: {' + '.join(sorted(traits))});".replace("'_", "'static")


def _bound(printer: Printer, impl: Item) -> str | None:
    """Returns the implemented trait with its associated types, or None if it is not recorded."""
    name = impl.definition(impl.inner["trait"]["id"])[-1]
    if name in IGNORED_TRAITS or (impl.inner["is_synthetic"] and name not in AUTO_TRAITS):
        return None
    if name in FIELD_DEPENDENT_TRAITS and printer.item.is_protobuf():
        return None
    bound = printer.path(impl.inner["trait"])
    for member in impl.children(impl.inner["items"]):
        if member.kind == "assoc_type":
            opening = f"{bound[:-1]}, " if bound.endswith(">") else f"{bound}<"
            bound = f"{opening}{member.name} = {printer.type(member.inner['type'])}>"
    return bound


def _trait(printer: Printer, name: str, exceptions: Exceptions) -> Iterator[str]:
    """Calls every method, and implements the required ones so that none can be added."""
    trait = printer.item
    members = trait.children(trait.inner["items"])
    methods = [member for member in members if member.kind == "function"]
    bound = {"trait": {"id": trait.json["id"], "args": None}, "generic_params": [], "modifier": "none"}
    param = {"name": "This", "kind": {"type": {"bounds": [{"trait_bound": bound}]}}}
    checked = [method for method in methods if _is_checked(printer, method, exceptions)]
    for method in checked:
        scope, path = {"params": [param], "where_predicates": []}, f"This::{method.name}"
        if printer.index.is_offered(_word(path), method):
            yield _value(replace(printer, self_type="This"), method, path, scope)
    if trait.inner["bounds"]:
        yield f"implements!([This: {name}] [] This: {printer.bounds(trait.inner['bounds'])});"
    if trait.is_protobuf():
        return
    if trait.inner["is_dyn_compatible"]:
        yield f"let _: &dyn {name};"
    required = [method for method in methods if not method.inner["has_body"]]
    if all(method in checked for method in required):
        stubs = " ".join(_stub(printer, method) for method in required)
        yield f"{{ struct This; impl {name} for This {{ {stubs} }} }}"


def _stub(printer: Printer, method: Item) -> str:
    signature = method.inner["sig"]
    params, predicates = printer.generics(method.inner["generics"])
    inputs = ", ".join(f"{name}: {printer.type(type_)}" for name, type_ in signature["inputs"])
    output = printer.output(signature["output"])
    body = "async { loop {} }" if output.startswith(" -> impl std::future::Future") else "loop {}"
    head = "async " * method.inner["header"]["is_async"] + f"fn {method.name}{angled(params)}"
    return f"{head}({inputs}){output}{_where(predicates)} {{ {body} }}"
