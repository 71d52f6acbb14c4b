//! Checks the conventions of the Lua scripts.

use super::*;

#[test]
fn rust_sources_contain_no_lua() {
    for file in library() {
        assert!(!code(&file).contains("redis.call"), "{}", file.display());
    }
}

/// Editors and linters read one file at a time, so no block may span two files.
#[test]
fn each_file_parses_alone() {
    let lua = mlua::Lua::new();
    let files = files(&root().join("lua"), &["lua"]);
    assert!(files.len() > 5, "the test checked too little: {files:?}");

    for file in files {
        let parsed = lua.load(fs::read_to_string(&file).unwrap()).into_function();
        assert!(parsed.is_ok(), "{}: {parsed:?}", file.display());
    }
}

/// Most files are concatenated into one script, in which a later function would shadow an earlier
/// one.
#[test]
fn function_names_are_unique() {
    let is_in_batch_script =
        |file: &PathBuf| !file.file_name().unwrap().to_string_lossy().starts_with("fast_release");
    let texts: Vec<String> = files(&root().join("lua"), &["lua"])
        .into_iter()
        .filter(is_in_batch_script)
        .map(|file| fs::read_to_string(file).unwrap())
        .collect();

    let lines = || texts.iter().flat_map(|text| text.lines());
    let functions: Vec<&str> = lines()
        .filter_map(|line| line.strip_prefix("local function ")?.split('(').next())
        .collect();

    for function in &functions {
        let defines = |line: &&str| {
            let names = line
                .strip_prefix("local function ")
                .or(line.strip_prefix("function "))
                .or(line.strip_prefix("local "));
            names.is_some_and(|names| {
                names
                    .split(['(', '='])
                    .next()
                    .unwrap()
                    .split(',')
                    .any(|name| name.trim() == *function)
            })
        };
        assert_eq!(lines().filter(defines).count(), 1, "{function} is defined more than once");
    }

    assert!(functions.len() > 5, "the test checked too little: {functions:?}");
}
