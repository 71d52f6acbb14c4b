//! Checks the notation and the terms of the messages for people.

use super::*;

/// Returns the lines of product code that contain one of `texts`, each with its file.
fn lines_with(texts: &[&str]) -> Vec<String> {
    let is_product = |file: &PathBuf| {
        let path = file.strip_prefix(root()).unwrap().to_str().unwrap();
        // The metadata of a hold is stored on the nodes, so its format cannot change.
        !["tests", "mutants", "requester_metadata"].iter().any(|part| path.contains(part))
    };

    let mut found = Vec::new();
    for file in library().into_iter().filter(is_product) {
        let code = code(&file);
        let lines = code.lines().filter(|line| texts.iter().any(|text| line.contains(text)));
        found.extend(lines.map(|line| format!("{}: {}", file.display(), line.trim())));
    }
    found
}

#[test]
fn durations_have_one_notation() {
    let others = ["humantime::format_duration", "} ms", "} us", "} s ", "} s\"", "} s,", "} s;"];
    assert_eq!(lines_with(&others), [""; 0], "use a formatter of `redlock_types::text`");
}

#[test]
fn the_counter_server_is_not_called_the_fencing_counter() {
    let as_a_server = ["fencing counter at", "fencing counter is", "fencing counter's"];
    assert_eq!(lines_with(&as_a_server), [""; 0], "write \"counter server\"");
}
