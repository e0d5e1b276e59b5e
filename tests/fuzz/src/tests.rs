use std::panic::catch_unwind;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::{TARGETS, Target, command_seeds, database, with_boundary_number};

/// Runs an input, and names it if it fails.
fn run(target: &Target, input: &[u8]) -> bool {
    catch_unwind(|| target.run(input)).unwrap_or_else(|_| panic!("{} fails on {}", target.name, input.escape_ascii()))
}

/// Overwrites, inserts or removes bytes after the selector.
fn mutate(input: &mut Vec<u8>, dictionary: &[Vec<u8>], rng: &mut StdRng) {
    let new = match rng.random_range(0..4) {
        0 => Vec::new(),
        1 => dictionary.choose(rng).unwrap().clone(),
        _ => vec![rng.random()],
    };
    let start = rng.random_range(1..=input.len());
    let replaced = if rng.random() { new.len() } else { rng.random_range(0..4) };
    input.splice(start..input.len().min(start + replaced), new);
}

/// A refused seed would leave the fuzzer at the parser's first check.
#[test]
fn every_parser_accepts_its_seeds() {
    let mut refused = Vec::new();
    for target in TARGETS {
        assert!(target.parsers.iter().all(|parser| !(parser.seeds)().is_empty()), "{} lacks seeds", target.name);
        let seeds = target.seeds().into_iter().filter(|seed| !run(target, seed));
        refused.extend(seeds.map(|seed| format!("{}: {}", target.name, seed.escape_ascii())));
    }
    assert!(refused.is_empty(), "{refused:#?}");
}

#[test]
fn every_redis_command_has_a_seed() {
    let commands: Vec<_> = command_seeds::all().iter().flat_map(|seed| database::commands(seed)).collect();
    let seeded: Vec<_> = commands.iter().map(|words| kv_values::commands::find(words).unwrap().name).collect();
    let names = kv_values::commands::specs().map(|(_, spec)| spec.name);
    assert_eq!(names.filter(|name| !seeded.contains(name)).collect::<Vec<_>>(), [""; 0]);
}

/// The gate repeats the same mutations, so that a rare old bug does not fail an unrelated change.
#[test]
fn mutated_seeds_violate_no_invariant() {
    for target in TARGETS {
        let mut rng = StdRng::seed_from_u64(kv_tier::choose(0, kv_tier::seed()));
        let seeds = target.seeds();
        let dictionary = target.dictionary();
        for _ in 0..kv_tier::choose(100, 500) {
            let mut input = seeds.choose(&mut rng).unwrap().clone();
            if let Some(extreme) = with_boundary_number(&input, rng.random::<u32>() as usize).filter(|_| rng.random()) {
                run(target, &extreme);
            }
            for _ in 0..rng.random_range(1..=3) {
                mutate(&mut input, &dictionary, &mut rng);
            }
            run(target, &input);
        }
    }
}

#[test]
fn inputs_that_once_failed_pass() {
    for file in std::fs::read_dir("regressions").unwrap() {
        let path = file.unwrap().path();
        let target = TARGETS.iter().find(|target| path.file_stem().unwrap() == target.name);
        run(target.expect("the file is named TARGET.CAUSE"), &std::fs::read(path).unwrap());
    }
}

/// `scripts/fuzz list` prints the names of the files.
#[test]
fn every_target_is_named_after_its_file() {
    assert_eq!(std::fs::read_dir("src/targets").unwrap().count(), TARGETS.len());
    for target in TARGETS {
        assert!(
            std::fs::exists(format!("src/targets/{}.rs", target.name.replace('-', "_"))).unwrap(),
            "{}",
            target.name
        );
    }
}
