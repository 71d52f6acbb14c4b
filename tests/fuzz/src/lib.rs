//! Seed handling and input mutation that the fuzz targets share.

use std::path::PathBuf;
use std::{env, fs};

/// Numbers at which an integer type or a fencing token overflows.
const BOUNDARY_NUMBERS: [&str; 11] = [
    "0",
    "1",
    "-1",
    "-2",
    "4294967295",
    "9007199254740991",
    "9007199254740992",
    "9223372036854775807",
    "-9223372036854775808",
    "18446744073709551615",
    "18446744073709551616",
];

/// Writes a target's seed inputs to the directory that `FUZZ_CORPUS` names, if it is set.
///
/// Call this from the `init` block of `fuzz_target!`, which runs before libFuzzer reads the corpus.
pub fn write_seeds(seeds: impl IntoIterator<Item = impl AsRef<[u8]>>) {
    let Some(corpus) = env::var_os("FUZZ_CORPUS").map(PathBuf::from) else { return };
    for (index, seed) in seeds.into_iter().enumerate() {
        fs::write(corpus.join(format!("seed-{index}")), seed)
            .expect("FUZZ_CORPUS must name a writable directory");
    }
}

/// Mutates the first `size` bytes of `data`, and returns their new length.
///
/// One in eight mutations replaces a decimal number with a boundary value. libFuzzer's own
/// mutations rarely produce one, because coverage does not increase as a number approaches it.
pub fn mutate_text(data: &mut [u8], size: usize, max_size: usize, seed: u32) -> usize {
    let random = seed as usize;
    if random.is_multiple_of(8)
        && let Some(mutated) = replace_number(&data[..size], random / 8)
        && mutated.len() <= max_size
    {
        data[..mutated.len()].copy_from_slice(&mutated);
        return mutated.len();
    }
    libfuzzer_sys::fuzzer_mutate(data, size, max_size)
}

/// Replaces one run of digits with a boundary number. Returns `None` if `text` has no digits.
fn replace_number(text: &[u8], random: usize) -> Option<Vec<u8>> {
    let is_start = |at: &usize| {
        text[*at].is_ascii_digit() && !text[..*at].last().is_some_and(u8::is_ascii_digit)
    };
    let starts: Vec<usize> = (0..text.len()).filter(is_start).collect();
    let start = starts[(random / BOUNDARY_NUMBERS.len()).checked_rem(starts.len())?];
    let end = start + text[start..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    Some(
        [
            &text[..start],
            BOUNDARY_NUMBERS[random % BOUNDARY_NUMBERS.len()].as_bytes(),
            &text[end..],
        ]
        .concat(),
    )
}
