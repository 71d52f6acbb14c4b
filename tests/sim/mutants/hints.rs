//! Reads and writes `hints.txt`, which has the run that last caught each mutant.

use std::collections::BTreeMap;

/// The file is read at run time, so that renewing it does not rebuild the simulation.
const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/mutants/hints.txt");

const HEADER: &str = "\
# The run that `make mutants` tries first for each mutant. `make mutants-renew` updates this file.
# mutant | seed | case of the sweep or type of random run
";

/// The seed and name of a trial.
#[derive(PartialEq)]
pub struct Hint {
    pub seed: u64,
    pub name: String,
}

/// Returns the stored hints by mutant.
pub fn read() -> BTreeMap<String, Hint> {
    let parse = |line: &str| {
        let (mutant, rest) = line.split_once(" | ")?;
        let (seed, name) = rest.split_once(" | ")?;
        Some((mutant.to_owned(), Hint { seed: seed.parse().ok()?, name: name.to_owned() }))
    };
    let text = std::fs::read_to_string(PATH).unwrap();
    text.lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(|line| {
            parse(line).unwrap_or_else(|| panic!("{PATH}: {line:?} is not `mutant | seed | run`"))
        })
        .collect()
}

pub fn write(hints: &BTreeMap<String, Hint>) {
    let lines =
        hints.iter().map(|(mutant, Hint { seed, name })| format!("{mutant} | {seed} | {name}\n"));
    std::fs::write(PATH, HEADER.to_owned() + &String::from_iter(lines)).unwrap();
}
