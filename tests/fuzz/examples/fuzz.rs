//! The libFuzzer program of all targets, which scripts/fuzz runs.
//!
//! `FUZZ_TARGET` names the target. Before libFuzzer starts, the target's seeds are written to the directory
//! `FUZZ_SEEDS`, and its dictionary to the file `FUZZ_DICTIONARY`.

#![no_main]

use std::path::Path;
use std::sync::LazyLock;
use std::{env, fs};

use kv_fuzz::{TARGETS, Target, with_boundary_number};

/// One in this many mutations inserts a boundary value.
const BOUNDARY_PERIOD: u32 = 6;

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = env::var("FUZZ_TARGET").unwrap_or_default();
    TARGETS.iter().find(|target| target.name == name).expect("FUZZ_TARGET names a target")
});

fn prepare(target: &Target) {
    if let Some(directory) = env::var_os("FUZZ_SEEDS") {
        for (number, seed) in target.seeds().iter().enumerate() {
            fs::write(Path::new(&directory).join(format!("seed-{number}")), seed).expect("FUZZ_SEEDS is a directory");
        }
    }
    if let Some(file) = env::var_os("FUZZ_DICTIONARY") {
        let escaped = |word: &[u8]| word.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>();
        let lines: String = target.dictionary().iter().map(|word| format!("\"{}\"\n", escaped(word))).collect();
        fs::write(file, lines).expect("FUZZ_DICTIONARY is writable");
    }
}

libfuzzer_sys::fuzz_target!(init: prepare(&TARGET), |input: &[u8]| {
    TARGET.run(input);
});

libfuzzer_sys::fuzz_mutator!(|buffer: &mut [u8], length: usize, length_max: usize, seed: u32| {
    if seed.is_multiple_of(BOUNDARY_PERIOD)
        && let Some(mutated) = with_boundary_number(&buffer[..length], (seed / BOUNDARY_PERIOD) as usize)
        && mutated.len() <= length_max
    {
        buffer[..mutated.len()].copy_from_slice(&mutated);
        mutated.len()
    } else {
        libfuzzer_sys::fuzzer_mutate(buffer, length, length_max)
    }
});
