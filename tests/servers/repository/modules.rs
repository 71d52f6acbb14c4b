//! Checks the dependencies between modules.

use super::*;

/// Each top-level module of a crate, with the other modules of that crate that it may use.
type DependencyRules = &'static [(&'static str, &'static [&'static str])];

const ROOT_RULES: DependencyRules = &[
    ("dev", &[]),
    ("config", &[]),
    ("proxy", &["config", "proto"]),
    ("commands", &["config", "dev", "proxy"]),
];

const SERVER_RULES: DependencyRules = &[
    ("proto_descriptors", &["proto"]),
    ("transport", &[]),
    ("grpc", &["proto", "proto_descriptors", "transport"]),
    ("status_page", &["proto", "proto_descriptors", "transport"]),
    ("admin", &["proto", "status_page", "transport"]),
];

const API_RULES: DependencyRules = &[
    ("build_profile", &[]),
    ("stored_settings", &[]),
    ("telemetry", &[]),
    ("toml_syntax", &[]),
    ("admission", &[]),
    ("access", &["admission", "telemetry", "toml_syntax"]),
    ("session", &["access", "admission"]),
    (
        "api",
        &[
            "access",
            "admission",
            "build_profile",
            "proto",
            "session",
            "stored_settings",
            "telemetry",
        ],
    ),
];

const REDIS_RULES: DependencyRules = &[
    ("metrics", &[]),
    ("hash", &[]),
    ("task", &[]),
    ("file_access", &[]),
    ("tls", &["file_access", "hash"]),
    ("node", &["file_access", "hash", "task", "tls"]),
];

const CLUSTER_RULES: DependencyRules =
    &[("trace", &[]), ("coordinator", &["trace"]), ("groups", &["coordinator"])];

const ENGINE_RULES: DependencyRules = &[
    ("mutants", &[]),
    ("lease", &[]),
    ("keyspace", &["lease"]),
    ("admission", &["keyspace", "lease"]),
    ("waiting", &["keyspace", "lease"]),
    ("quorum", &[]),
    ("fencing", &["quorum"]),
    ("nodes", &["keyspace", "lease", "quorum"]),
    ("membership", &["fencing", "keyspace", "lease", "nodes", "quorum"]),
    ("voting", &["lease", "membership", "quorum", "waiting"]),
    ("recovery", &["lease", "quorum", "voting"]),
    ("operations", &["keyspace", "lease", "quorum", "recovery", "voting"]),
    ("inspection", &["admission", "fencing", "lease", "quorum", "voting"]),
];

/// Cargo enforces the dependencies between crates.
#[test]
fn modules_use_only_their_allowed_dependencies() {
    for (directory, rules) in [
        ("src", ROOT_RULES),
        ("crates/server/src", SERVER_RULES),
        ("crates/api/src", API_RULES),
        ("crates/cluster/src", CLUSTER_RULES),
        ("crates/redis/src", REDIS_RULES),
        ("crates/engine/src", ENGINE_RULES),
    ] {
        let directory = root().join(directory);
        let mut checked = 0;
        for file in sources(&directory) {
            let top = file.strip_prefix(&directory).unwrap().iter().next().unwrap();
            let module = top.to_str().unwrap().trim_end_matches(".rs");
            if ["lib", "main"].contains(&module) {
                continue;
            }

            let (_, allowed) = rules
                .iter()
                .find(|(name, _)| *name == module)
                .unwrap_or_else(|| panic!("no rule for {module}"));
            let code = code(&file);
            for used in imported_names(&code, "crate::").into_iter().filter(|used| *used != module)
            {
                assert!(allowed.contains(&used), "{} uses crate::{used}", file.display());
                checked += 1;
            }
        }

        assert!(checked > 0, "the test found no import in {}", directory.display());
    }
}

/// Returns the first path segment after each `prefix` in `code`, including those in `{..}` lists.
fn imported_names<'a>(code: &'a str, prefix: &str) -> Vec<&'a str> {
    let word_length =
        |text: &str| text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());

    let mut found = Vec::new();
    for (from, _) in code.match_indices(prefix).filter(|(from, _)| !code[..*from].ends_with(prefix))
    {
        let used = &code[from + prefix.len()..];
        let Some(list) = used.strip_prefix('{') else {
            found.push(&used[..word_length(used)]);
            continue;
        };

        let mut depth = 0;
        let parts = list.split_inclusive(|c| {
            depth += i32::from(c == '{') - i32::from(c == '}');
            depth < 0 || (c == ',' && depth == 0)
        });
        for part in parts.map(str::trim_start) {
            found.push(&part[..word_length(part)]);
            if part.ends_with('}') && part.matches('}').count() > part.matches('{').count() {
                break;
            }
        }
    }
    found
}

/// Returns the path of the module in `directory`, which is `crate::` for a crate root.
fn module_path(directory: &Path) -> String {
    let text = directory.to_str().unwrap();
    let inside = text.rsplit("src").next().unwrap();
    format!("crate{}::", inside.replace('/', "::"))
}

/// Returns each child module of `directory` with the names that it imports from its parent.
fn siblings(directory: &Path, all: &[PathBuf]) -> Vec<(String, Vec<String>)> {
    let path = module_path(directory);
    let mut found: Vec<(String, Vec<String>)> = Vec::new();
    for file in all.iter().filter(|file| file.starts_with(directory)) {
        let inside = file.strip_prefix(directory).unwrap();
        let top = inside.iter().next().unwrap();
        let module = top.to_str().unwrap().trim_end_matches(".rs").to_owned();
        if ["mod", "lib"].contains(&module.as_str()) {
            continue;
        }

        let code = code(file);
        // In these files, `super` is the module in `directory`.
        let is_child =
            inside.components().count() == 1 || inside == Path::new(&module).join("mod.rs");
        let relative = if is_child { imported_names(&code, "super::") } else { Vec::new() };
        let used = relative.into_iter().chain(imported_names(&code, &path)).map(str::to_owned);

        match found.iter_mut().find(|(name, _)| *name == module) {
            Some((_, all)) => all.extend(used),
            None => found.push((module, used.collect())),
        }
    }
    found
}

#[test]
fn sibling_modules_have_no_import_cycle() {
    let all = [library(), sources(&root().join("bench/src"))].concat();
    let mut rounds = 0;
    let is_parent = |file: &&PathBuf| file.ends_with("mod.rs") || file.ends_with("lib.rs");

    for directory in all.iter().filter(is_parent).map(|file| file.parent().unwrap()) {
        let mut remaining = siblings(directory, &all);
        // Repeatedly remove the modules that import none of the remaining ones.
        loop {
            let names: Vec<String> = remaining.iter().map(|(name, _)| name.clone()).collect();
            remaining.retain(|(name, used)| {
                used.iter().any(|used| used != name && names.contains(used))
            });
            if remaining.len() == names.len() {
                break;
            }
            rounds += 1;
        }
        assert!(
            remaining.is_empty(),
            "{} has an import cycle among {remaining:?}",
            directory.display()
        );
    }

    assert!(rounds > 10, "the test checked too little: {rounds}");
}

#[test]
fn the_engine_imports_no_clocks_threads_or_io_libraries() {
    // SHA-1 is a pure function, which the engine needs for lease IDs and tombstones.
    let dependencies =
        "[dependencies]\nredlock-types.workspace = true\nsha1_smol.workspace = true\n\n";
    assert!(read("crates/engine/Cargo.toml").contains(dependencies));

    let mut imports = 0;
    for file in sources(&root().join("crates/engine/src"))
        .iter()
        .filter(|file| !file.ends_with("tests.rs") && !file.ends_with("mutants.rs"))
    {
        for line in code(file).lines().map(str::trim).filter(|line| line.starts_with("use ")) {
            let is_forbidden = [
                "::Instant",
                " Instant",
                "{Instant",
                "SystemTime",
                "thread",
                "sync::atomic",
                "redlock_types::clock",
            ]
            .iter()
            .any(|word| line.contains(word));
            assert!(!is_forbidden, "{}: {line}", file.display());
            imports += 1;
        }
    }
    assert!(imports > 5);
}

#[test]
fn only_one_file_uses_fred() {
    let uses_fred =
        |file: &&PathBuf| code(file).lines().any(|line| line.trim_start().starts_with("use fred"));
    let all = library();
    let files: Vec<&PathBuf> = all.iter().filter(uses_fred).collect();
    assert_eq!(files, [&root().join("crates/redis/src/node/connect/redis.rs")]);
}
