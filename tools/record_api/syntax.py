"""Prints the types and generics of rustdoc's JSON output as Rust source."""

from dataclasses import dataclass

from .index import Index, Item, Json, untag

# Rustdoc reports where a foreign item is defined, which is often a private module. Most items are
# public at `crate::Name`, or at `crate::module::Name` in these crates.
NESTED_CRATES = {"std", "tokio", "tokio_util", "nix", "hyper", "tracing_subscriber"}
FACADES = {
    "core": "std",
    "alloc": "std",
    "clap_builder": "clap",
    "futures_core": "futures",
    "futures_util": "futures",
    "rustls_pki_types": "rustls::pki_types",
    "tower_service": "tower",
}
# Public modules of the remaining items, by the prefix of their definition.
PUBLIC_MODULES = (
    "futures::future", "futures::stream", "std::sync::atomic", "nix::sys::signal", "prost::encoding",
    "tokio_rustls::server", "tokio::sync::mpsc", "tokio::sync::oneshot", "tokio::sync::watch", "tonic::body",
    "tonic::client", "tonic::codec", "tonic::codegen", "tonic::metadata", "tonic::server",
    "tonic::service::interceptor", "tonic::service", "tonic::transport",
)  # fmt: skip
# Names that need no path: from the prelude, or imported by tests/compatibility/api/main.rs.
IN_SCOPE = {
    "std::boxed::Box", "std::clone::Clone", "std::cmp::Eq", "std::cmp::Ord", "std::cmp::PartialEq",
    "std::cmp::PartialOrd", "std::convert::From", "std::convert::Into", "std::default::Default", "std::fmt::Debug",
    "std::hash::Hash", "std::iter::Iterator", "std::marker::Copy", "std::marker::Send", "std::marker::Sync",
    "std::option::Option", "std::result::Result", "std::string::String", "std::sync::Arc", "std::time::Duration",
    "std::vec::Vec", "tokio::time::Instant",
}  # fmt: skip


class UnnameableError(Exception):
    """A signature mentions a type that has no public path."""


def angled(parts: list[str]) -> str:
    """Returns `<a, b>`, or nothing for an empty list."""
    return f"<{', '.join(parts)}>" if parts else ""


@dataclass(frozen=True)
class Printer:
    """Prints types as they appear in one item."""

    index: Index
    item: Item
    self_type: str = "Self"
    elided_lifetime: str = "'_"

    def name(self, id_: int) -> str:
        """Returns the name under which the test can refer to a type or trait."""
        key = self.item.definition(id_)
        if key in self.index.type_paths:
            return self.index.type_paths[key]
        _, crate, *modules, name = key
        if crate in self.index.crate_names:
            raise UnnameableError("::".join(key[1:]))
        crate = FACADES.get(crate, crate)
        defined = "::".join([crate, *modules, name])
        if defined.startswith("tokio::runtime::task::"):
            return f"tokio::task::{name}"
        usual = "::".join([crate, *modules[:1]]) if crate in NESTED_CRATES else crate
        module = next((module for module in PUBLIC_MODULES if defined.startswith(f"{module}::")), usual)
        return name if f"{module}::{name}" in IN_SCOPE else f"{module}::{name}"

    def path(self, path: Json) -> str:
        """Prints a type or trait with its arguments."""
        name = self.name(path["id"])
        if not path["args"]:
            return name
        kind, args = untag(path["args"])
        if kind == "parenthesized":
            # `Fn(&A) -> &B` has its own elided lifetimes.
            inner = Printer(self.index, self.item, self.self_type)
            return f"{name}({', '.join(map(inner.type, args['inputs']))}){inner.output(args['output'])}"
        return name + angled([*map(self._argument, args["args"]), *map(self._constraint, args["constraints"])])

    def _argument(self, argument: Json) -> str:
        kind, value = untag(argument)
        if kind == "lifetime":
            return self._lifetime(value)
        return self.type(value) if kind == "type" else str(value["expr"])

    def _constraint(self, constraint: Json) -> str:
        kind, value = untag(constraint["binding"])
        rest = f" = {self.type(value['type'])}" if kind == "equality" else f": {self.bounds(value)}"
        return f"{constraint['name']}{rest}"

    def _lifetime(self, name: str | None) -> str:
        return name if name and name != "'_" else self.elided_lifetime

    def output(self, type_: Json | None) -> str:
        """Prints a return type with its arrow."""
        return f" -> {self.type(type_)}" if type_ else ""

    def type(self, type_: Json) -> str:
        """Prints a type."""
        kind, value = untag(type_)
        match kind:
            case "resolved_path":
                return self.path(value)
            case "primitive" | "generic":
                return {"Self": self.self_type, "never": "!"}.get(value, str(value))
            case "tuple":
                return f"({', '.join(map(self.type, value))}{',' * (len(value) == 1)})"
            case "slice":
                return f"[{self.type(value)}]"
            case "array":
                return f"[{self.type(value['type'])}; {value['len']}]"
            case "borrowed_ref":
                lifetime, target = f"{self._lifetime(value['lifetime'])} ", self.type(value["type"])
                prefix = lifetime.removeprefix("'_ ") + "mut " * value["is_mutable"]
                return f"&{prefix}({target})" if " + " in target else f"&{prefix}{target}"
            case "impl_trait":
                return f"impl {self.bounds(value)}"
            case "dyn_trait":
                traits = [self.path(bound["trait"]) for bound in value["traits"]]
                return "dyn " + " + ".join(filter(None, [*traits, value["lifetime"]]))
            case "function_pointer":
                inputs = ", ".join(self.type(input_) for _, input_ in value["sig"]["inputs"])
                return f"fn({inputs}){self.output(value['sig']['output'])}"
            case "qualified_path":
                owner, trait = self.type(value["self_type"]), value["trait"]
                owner = f"<{owner} as {self.path(trait)}>" if trait and trait["path"] else owner
                return f"{owner}::{value['name']}"
        raise NotImplementedError(f"{self.item.name}: add the type kind {kind} to Printer.type")

    def bounds(self, bounds: list[Json]) -> str:
        """Prints `A + B + 'c`."""
        return " + ".join(map(self._bound, bounds))

    def _bound(self, bound: Json) -> str:
        kind, value = untag(bound)
        if kind == "outlives":
            return self._lifetime(value)
        if kind == "use":
            return f"use<{', '.join(self._lifetime(untag(captured)[1]) for captured in value)}>"
        binder = angled([param["name"] for param in value["generic_params"]])
        modifier = "?" if value["modifier"] == "maybe" else ""
        return (binder and f"for{binder} ") + modifier + self.path(value["trait"])

    def generics(self, *scopes: Json) -> tuple[list[str], list[str]]:
        """Returns the parameters, lifetimes first, and the `where` predicates of nested scopes."""
        params, predicates = [], []
        for param in (param for scope in scopes for param in scope["params"]):
            kind, value = untag(param["kind"])
            if kind == "const":
                params.append(f"const {param['name']}: {self.type(value['type'])}")
            elif not value.get("is_synthetic"):
                bounds = " + ".join(value["outlives"]) if kind == "lifetime" else self.bounds(value["bounds"])
                params.append(param["name"] + (bounds and f": {bounds}"))
        for kind, value in (untag(predicate) for scope in scopes for predicate in scope["where_predicates"]):
            if kind == "lifetime_predicate":
                predicates.append(f"{value['lifetime']}: {' + '.join(value['outlives'])}")
            else:
                predicates.append(f"{self.type(value['type'])}: {self.bounds(value['bounds'])}")
        return sorted(params, key=lambda param: not param.startswith("'")), predicates
