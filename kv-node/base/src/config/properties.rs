//! Property tests: any input yields a configuration or an error, and a printed configuration loads back unchanged.
//!
//! Not here: example tests (`tests`), coverage-guided fuzzing (`tests/fuzz`).

use std::io::Write as _;

use proptest::prelude::*;
use proptest::sample::select;

use super::settings::SETTINGS;
use super::{Config, ConfigErrors, command, load, print};

/// Generates arbitrary strings and nearly valid values.
fn value() -> impl Strategy<Value = String> {
    prop_oneof![
        any::<String>(),
        "[0-9]{1,20}",
        Just(u64::MAX.to_string()),
        "-?[0-9]{1,20}(\\.[0-9]{1,3})? ?(ns|us|ms|s|m|h|days|months|y|B|kB|KiB|MiB|GiB|TiB|EiB|)",
        "[a-z0-9.:-]{0,12}:[0-9]{0,6}(,[a-z0-9.:]{1,12}:[0-9]{1,5}){0,3}",
        "(true|false|text|json|info|warn|debug|kv_raft=debug|off)(,(kv_node|h2)=(trace|[a-z]{0,6})){0,2}",
    ]
}

fn key() -> impl Strategy<Value = &'static str> {
    select(SETTINGS.iter().map(|setting| setting.key).collect::<Vec<_>>())
}

fn load_file(text: &str) -> Result<Config, ConfigErrors> {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    let path = file.path().to_str().unwrap();
    load(&command().try_get_matches_from(["kv-node", "--config", path]).unwrap(), |_| None)
}

proptest! {
    /// Sets one variable at a time, since one error would hide whether the other values round-trip.
    #[test]
    fn any_value_of_a_variable_is_refused_by_name_or_round_trips_through_printing(key in key(), value in value()) {
        let matches = command().try_get_matches_from(["kv-node", "--data-dir", "/data"]).unwrap();
        let variable = format!("KV_{}", key.to_uppercase());
        match load(&matches, |name| (name == variable).then(|| value.clone())) {
            Ok(config) => prop_assert_eq!(load_file(&print(&config)).unwrap(), config),
            Err(errors) => prop_assert!(!errors.to_string().is_empty()),
        }
    }

    #[test]
    fn any_combination_of_values_yields_a_configuration_or_errors(
        values in proptest::collection::hash_map(key(), value(), 0..8),
    ) {
        let matches = command().try_get_matches_from(["kv-node"]).unwrap();
        let variable = |name: &str| values.get(name.strip_prefix("KV_")?.to_lowercase().as_str()).cloned();
        if let Ok(config) = load(&matches, variable) {
            prop_assert_eq!(load_file(&print(&config)).unwrap(), config);
        }
    }

    #[test]
    fn any_file_yields_a_configuration_or_errors(
        lines in proptest::collection::vec((prop_oneof![key().prop_map(str::to_owned), "[a-z_.-]{0,9}"], value()), 0..6),
        quoted in any::<bool>(),
    ) {
        let quote = |value: &String| if quoted { format!("{value:?}") } else { value.clone() };
        let text: String = lines.iter().map(|(key, value)| format!("{key} = {}\n", quote(value))).collect();
        if let Ok(config) = load_file(&text) {
            prop_assert_eq!(load_file(&print(&config)).unwrap(), config);
        }
    }
}
