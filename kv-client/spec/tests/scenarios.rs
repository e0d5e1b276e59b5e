//! Runs the conformance scenarios against the Rust client, through the same driver protocol as the other clients.

use std::path::Path;

use kv_spec::scenario::{FOLDER, play_all};

fn driver() -> [String; 2] {
    [env!("CARGO_BIN_EXE_kv-spec"), "drive"].map(str::to_owned)
}

#[test]
fn the_rust_client_makes_the_attempts_that_the_scenarios_show() -> anyhow::Result<()> {
    play_all(Path::new(FOLDER), &driver())
}

#[test]
fn a_client_that_deviates_from_a_scenario_fails() -> anyhow::Result<()> {
    let script = std::fs::read_to_string(Path::new(FOLDER).join("sequence"))?;
    let other = Path::new(env!("CARGO_TARGET_TMPDIR")).join("another-sequence");
    std::fs::write(
        &other,
        script.replacen("n2 put shard=10 epoch=1 client=0 seq=1", "n2 put shard=10 epoch=1 client=0 seq=2", 1),
    )?;
    let played = play_all(&other, &driver());
    assert_eq!(played.map_err(|error| error.to_string()), Err("1 of 1 scenarios went otherwise".to_owned()));
    Ok(())
}
