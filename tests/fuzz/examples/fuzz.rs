//! The libFuzzer program of all targets, which scripts/fuzz runs.
//!
//! `FUZZ_TARGET` names the target. Before libFuzzer starts, the target's seeds are written to the directory
//! `FUZZ_SEEDS`, and its dictionary to the file `FUZZ_DICTIONARY`.

#![no_main]

use std::path::Path;
use std::sync::LazyLock;
use std::{env, fs};

use kv_fuzz::{TARGETS, Target};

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
