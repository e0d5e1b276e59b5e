use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use super::*;

fn load_from(arguments: &[&str], variables: &[(&str, &str)]) -> Result<Config, ConfigErrors> {
    let matches = command().try_get_matches_from(std::iter::once(&"kv-node").chain(arguments)).unwrap();
    load(&matches, |name| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned()))
}

fn file(text: &str) -> tempfile::NamedTempFile {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file
}

#[test]
fn a_data_directory_is_the_only_required_setting() {
    let config = load_from(&["--data-dir", "/data"], &[]).unwrap();
    assert_eq!(config.advertise, "127.0.0.1:7001");
    assert_eq!(config.http_advertise, "127.0.0.1:7101");
}

#[test]
fn dev_changes_defaults_and_only_a_flag_overrides_its_storage() {
    let config = load_from(&["--dev"], &[]).unwrap();
    assert!(config.is_in_memory() && config.bootstrap);
    assert_eq!(config.redis_listen.unwrap().to_string(), "127.0.0.1:6379");
    assert!(config.memory().total() + config.memory_file_bytes() < config.memory_budget());

    let durable = [("KV_STORAGE", "rocksdb"), ("KV_DATA_DIR", "/data"), ("KV_LOG", "debug")];
    let config = load_from(&["--dev", "--redis-listen="], &durable).unwrap();
    assert!(config.is_in_memory());
    assert_eq!((config.redis_listen, config.log.as_str()), (None, "debug"));
    assert!(!load_from(&["--dev", "--storage=rocksdb"], &durable).unwrap().is_in_memory());
}

#[test]
fn an_http_port_on_all_addresses_is_advertised_at_the_host_of_advertise() {
    let load = |flags: &[&str]| load_from(flags, &[("KV_DATA_DIR", "/data"), ("KV_HTTP_LISTEN", "[::]:8080")]);
    assert_eq!(load(&["--advertise=db1:7001"]).unwrap().http_advertise, "db1:8080");
    assert_eq!(load(&["--advertise=[fd00::1]:7001"]).unwrap().http_advertise, "[fd00::1]:8080");
    assert_eq!(load(&["--advertise=db1:7001", "--http-listen=10.0.0.1:80"]).unwrap().http_advertise, "10.0.0.1:80");
    assert!(!load(&["--listen=[::]:7001"]).unwrap_err().to_string().contains("http_advertise"));
}

fn load_in_image(arguments: &[&str]) -> Result<Config, ConfigErrors> {
    let addresses = [("KV_LISTEN", "[::]:7001"), ("KV_HTTP_LISTEN", "[::]:7101")];
    load_from(arguments, &[addresses, [("KV_CONTAINER", "docker"), ("KV_DATA_DIR", "/data")]].concat())
}

#[test]
fn a_single_node_in_the_image_opens_all_protocols_with_one_flag_and_none_without_it() {
    for start in ["--dev", "--bootstrap"] {
        let config = load_in_image(&[start, "--open-to-the-network"]).unwrap();
        assert_eq!([&config.advertise, &config.http_advertise], ["127.0.0.1:7001", "127.0.0.1:7101"]);
        assert_eq!(config.redis_listen.unwrap().to_string(), "[::]:6379");
        assert_eq!(config.etcd_listen[0].address.to_string(), "[::]:2379");

        let errors = load_in_image(&[start]).unwrap_err();
        assert_eq!(errors.0.len(), 1, "{errors}");
        assert!(errors.to_string().contains("pass --open-to-the-network"), "{errors}");
    }
}

#[test]
fn the_image_opens_no_port_that_is_disabled_or_belongs_to_a_secure_or_larger_cluster() {
    for flags in [
        ["--open-to-the-network", "--redis-listen=", "--etcd-listen="],
        ["--open-to-the-network", "--advertise=a:7001", "--join=a:7001,b:7001"],
        ["--open-to-the-network", "--cluster-secret-file", "/secret"],
    ] {
        let config = load_in_image(&[&["--bootstrap"], flags.as_slice()].concat()).unwrap();
        assert!(config.redis_listen.is_none() && config.etcd_listen.is_empty(), "{flags:?}");
    }
    for larger in [&["--bootstrap", "--join=a:7001"][..], &["--bootstrap", "--bootstrap-nodes=3"], &["--join=a:7001"]] {
        let errors = load_in_image(&[larger, &["--open-to-the-network"]].concat()).unwrap_err();
        assert!(errors.to_string().contains("advertise: [::]:7001 means every interface"), "{errors}");
    }
    let on_a_machine = load_from(&["--dev", "--open-to-the-network", "--listen=[::]:7001", "--advertise=a:7001"], &[]);
    assert!(on_a_machine.unwrap().etcd_listen.is_empty());
}

#[test]
fn the_image_without_arguments_names_the_three_ways_to_start() {
    let errors = load_in_image(&[]).unwrap_err();
    assert_eq!(errors.0.len(), 1, "{errors}");
    assert!(["--dev", "--bootstrap", "--join"].iter().all(|flag| errors.to_string().contains(flag)), "{errors}");
    assert!(load_in_image(&["--advertise=a:7001"]).is_ok(), "a member restarts without seeds");
}

#[test]
fn a_memory_node_cannot_be_part_of_a_larger_cluster() {
    for flag in ["--join=a:1", "--join-token-file=/token", "--bootstrap-nodes=3"] {
        let errors = load_from(&["--storage=memory", "--bootstrap", flag], &[]).unwrap_err().to_string();
        assert!(errors.contains("a memory node always runs alone"), "{errors}");
    }
}

#[test]
fn workers_use_all_cores_and_other_threads_half_unless_their_number_is_set() {
    let cores = std::thread::available_parallelism().unwrap().get();
    let half = (cores / 2).max(1);
    let default = load_from(&["--data-dir", "/data", "--bootstrap-nodes", "8"], &[]).unwrap();
    assert_eq!((default.worker_threads(), default.sizing_threads()), (cores, half));
    assert_eq!(default.default_shards() as usize, 2 * half);
    let set = load_from(&["--data-dir", "/data"], &[("KV_WORKER_THREADS", "3")]).unwrap();
    assert_eq!((set.worker_threads(), set.sizing_threads()), (3, 3));
    let errors = load_from(&["--data-dir", "/data", "--worker-threads", "5000"], &[]).unwrap_err().to_string();
    assert!(errors.contains("worker_threads: must be at most 1024"), "{errors}");
}

#[test]
fn the_seed_list_determines_the_initial_cluster_size() {
    let config = load_from(&["--data-dir", "/data", "--bootstrap", "--join", "a:1,b:1,c:1"], &[]).unwrap();
    assert_eq!(config.bootstrap_nodes(), 3);
    let given = load_from(&["--data-dir", "/data", "--join", "a:1,b:1", "--bootstrap-nodes", "5"], &[]).unwrap();
    assert_eq!(given.bootstrap_nodes(), 5);
}

#[test]
fn a_keyspace_begins_with_as_many_shards_as_the_threads_of_the_nodes_can_serve() {
    let shards = |threads: &str, nodes: &str, set: &str| {
        let flags = ["--data-dir", "/data", "--worker-threads", threads, "--bootstrap-nodes", nodes];
        load_from(&flags, &[("KV_DEFAULT_SHARDS", set)]).unwrap().default_shards()
    };
    assert_eq!(shards("1", "3", "0"), 1, "three nodes of two cores");
    assert_eq!(shards("4", "3", "0"), 3, "three nodes of eight cores");
    assert_eq!(shards("1024", "64", "0"), 1024, "as many as a keyspace may have");
    assert_eq!(shards("1", "3", "7"), 7, "who says so has so many");
}

#[test]
fn zone_weight_and_certificate_names_are_validated() {
    let file = file("data_dir = '/d'\nzone = 'eu-1a'\nweight = 0.29\ntls_names = ['kv', '*.kv.svc', 'fd00::1']\n");
    let arguments = ["--config", file.path().to_str().unwrap()];
    let config = load_from(&arguments, &[]).unwrap();
    assert_eq!((config.zone.as_str(), config.weight, config.tls_names.len()), ("eu-1a", Some(29), 3));
    let invalid = [("KV_ZONE", "a b"), ("KV_WEIGHT", "0"), ("KV_TLS_NAMES", "kv:7001,kv..svc")];
    let errors = load_from(&arguments, &invalid).unwrap_err().to_string();
    for error in ["4 errors", "zone: must be at most", "weight: must be between", "tls_names: \"kv:7001\" is not"] {
        assert!(errors.contains(error), "{errors}");
    }
}

#[test]
fn flags_override_variables_which_override_the_file() {
    let file = file("data_dir = '/file'\nlog = 'debug'\nheartbeat_interval = '50ms'\nbootstrap_nodes = 3\n");
    let path = file.path().to_str().unwrap();
    let variables = [("KV_LOG", "warn"), ("KV_HEARTBEAT_INTERVAL", "60ms"), ("KV_SERVICE_HOST", "10.0.0.1")];
    let config = load_from(&["--config", path, "--heartbeat-interval", "70ms", "--bootstrap"], &variables).unwrap();
    assert_eq!(config.data_dir, PathBuf::from("/file"));
    assert_eq!(config.log, "warn");
    assert_eq!(config.heartbeat_interval, Duration::from_millis(70));
    assert_eq!(config.bootstrap_nodes, 3);
    assert!(config.bootstrap);
}

#[test]
fn all_errors_are_reported_together_with_their_source() {
    let file = file("data_dirr = '/x'\nlog-format = 'json'\nlog_cache = 1.5\nelection_timeout_min = '200ms'\n");
    let path = file.path().to_str().unwrap();
    let arguments =
        ["--config", path, "--bootstrap", "--join", "10.0.0.1:7001,10.0.0.1:7001", "--connections-max", "many"];
    let errors = load_from(&arguments, &[("KV_DISK_FREE_MIN", "lots"), ("KV_ADVERTISE", "0.0.0.0:7001")]).unwrap_err();
    let text = errors.to_string();
    for part in [
        "data_dirr: is not a known key; did you mean data_dir",
        "log-format: is not a known key; did you mean log_format",
        "log_cache: is a float",
        "election_timeout_min: must be at least three times heartbeat_interval",
        "join: names 10.0.0.1:7001 twice",
        "connections_max: \"many\" is not a whole number (--connections-max)",
        "disk_free_min: \"lots\" is not a size as in 64MiB (KV_DISK_FREE_MIN)",
        "advertise: 0.0.0.0:7001 means every interface",
        "data_dir: is required",
    ] {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
    assert!(text.starts_with("the configuration has 9 errors:"), "{text}");
}

#[test]
fn an_invalid_address_is_refused_with_the_correct_form() {
    let arguments = ["--data-dir", "/a", "--listen", "::1", "--http-listen", "localhost:7101"];
    let variables = [("KV_ADVERTISE", "db1"), ("KV_HTTP_ADVERTISE", "db1"), ("KV_JOIN", "http://db1:7001, db2:7001,")];
    let text = load_from(&arguments, &variables).unwrap_err().to_string();
    for part in [
        "listen: \"::1\" needs brackets around its IPv6 address: write [::1]:7001",
        "http_listen: \"localhost:7101\" is a name: write the IP address to listen at",
        "advertise: \"db1\" has no port: write db1:7001",
        "http_advertise: \"db1\" has no port: write db1:7101",
        "join: \"http://db1:7001\" begins with a scheme: write db1:7001",
    ] {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
    assert!(load_from(&["--data-dir", "/a", "--listen", "127.0.0.1:0", "--http-listen=[::1]:0"], &[]).is_ok());
}

#[test]
fn buffers_that_grow_with_load_share_one_memory_budget() {
    let config = load_from(&["--data-dir", "/a", "--memory-budget", "1GiB", "--data-cache", "300MiB"], &[]).unwrap();
    let eighth = 128 << 20;
    let expected = Memory { log: eighth, data_cache: 300 << 20, data_write_buffer: eighth, requests: eighth };
    assert_eq!(config.memory(), expected);
    assert!(config.memory().total() < config.memory_budget);

    let errors = load_from(&["--data-dir", "/a", "--memory-budget", "256MiB", "--data-cache", "300MiB"], &[]);
    let text = errors.unwrap_err().to_string();
    assert!(text.contains("memory_budget: is less than the sum of its parts"), "{text}");
    let text = load_from(&["--data-dir", "/a", "--memory-budget", "64MiB"], &[]).unwrap_err().to_string();
    assert!(text.contains("memory_budget: must be at least 128MiB"), "{text}");
}

/// Returns the default configuration of a process with a memory limit.
fn limited_to(bytes: u64) -> Config {
    Config { memory_limit: Some(MemoryLimit { bytes, source: "memory.max".into() }), ..Config::default() }
}

#[test]
fn the_default_budget_is_half_of_the_memory_limit() {
    let budgets = [200, 600, 1025, 131_072].map(|mebibytes| limited_to(mebibytes << 20).memory_budget() >> 20);
    assert_eq!(budgets, [128, 300, 512, 65_536]);
    assert_eq!(Config::default().memory_budget(), 512 << 20);
    assert!(load_from(&["--data-dir", "/a"], &[]).unwrap().memory_limit.is_some());
}

#[test]
fn shares_that_fit_the_former_default_stay_valid_on_a_small_machine() {
    assert_eq!(Config { data_cache: 256 << 20, ..limited_to(700 << 20) }.memory_budget(), 512 << 20);
    assert_eq!(Config { stream_bytes_max: 64 << 20, ..limited_to(700 << 20) }.memory_budget(), 512 << 20);
}

#[test]
fn a_large_automatic_budget_goes_to_the_data_cache_and_an_explicit_one_keeps_its_shares() {
    let shares = |buffer, data_cache| Memory { log: buffer, data_cache, data_write_buffer: buffer, requests: buffer };
    let automatic = limited_to(128 << 30);
    assert_eq!(automatic.memory(), shares(1 << 30, 44 << 30));
    assert_eq!(automatic.memory().account(), 3 << 30);
    let explicit = Config { memory_budget: 64 << 30, ..automatic };
    assert_eq!(explicit.memory(), shares(8 << 30, 16 << 30));
    assert_eq!(explicit.memory().account(), 24 << 30);
}

#[test]
fn background_threads_need_both_workers_and_memory() {
    let threads = |worker_threads, limit| Config { worker_threads, ..limited_to(limit) }.background_threads();
    assert_eq!([1, 4, 64].map(|workers| threads(workers, 128 << 30)), [3, 4, 8]);
    assert_eq!(threads(64, 1 << 30), 3);
}

#[test]
fn a_budget_above_the_memory_limit_is_kept_with_a_warning() {
    let matches = command().try_get_matches_from(["kv-node", "--data-dir=/a", "--memory-budget=1024TiB"]).unwrap();
    let (config, warnings) = load_with_warnings(&matches, |_| None).unwrap();
    assert_eq!(config.memory_budget(), 1 << 50);
    assert!(warnings.concat().contains("exceeds the memory limit"), "{warnings:?}");
    assert_eq!(Config { memory_budget: 1 << 30, ..limited_to(1280 << 20) }.memory_warning(), None);
    assert!(limited_to(128 << 20).memory_warning().unwrap().contains("margin of 25%"));
    assert!(limited_to(100 << 20).memory_warning().unwrap().contains("memory.max"));
}

#[test]
fn shares_that_exceed_the_budget_only_with_the_whole_account_are_kept_with_a_warning() {
    let warns = |requests: &str| {
        let flags = ["kv-node", "--data-dir=/a", "--memory-budget=768MiB", "--request-bytes-max", requests];
        let (_, warnings) = load_with_warnings(&command().try_get_matches_from(flags).unwrap(), |_| None).unwrap();
        warnings.concat().contains("three times request_bytes_max")
    };
    // The other shares take half of the budget.
    assert_eq!(["96MiB", "128MiB", "129MiB", "192MiB"].map(warns), [false, false, true, true]);
}

#[test]
fn an_empty_variable_is_ignored_and_values_are_trimmed() {
    let of_nobody = |key: &str| (format!("KV_{}", key.to_uppercase()), " \t".to_owned());
    let mut variables: Vec<_> = settings::SETTINGS.iter().map(|setting| of_nobody(setting.key)).collect();
    variables.push(of_nobody("config"));
    let variables: Vec<_> = variables.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let file = file("data_dir = '/file'\nlog = 'debug'\n");
    let with = ["--config", file.path().to_str().unwrap()];
    assert_eq!(load_from(&with, &variables).unwrap(), load_from(&with, &[]).unwrap());

    let spaced = [("KV_DATA_DIR", " /data "), ("KV_LISTEN", "127.0.0.1:1 \n"), ("KV_LOG", "\twarn")];
    let plain = ["--data-dir", "/data", "--listen", "127.0.0.1:1", "--log", "warn"];
    assert_eq!(load_from(&[], &spaced).unwrap(), load_from(&plain, &[]).unwrap());
    let errors = load_from(&[], &[("KV_DATA_DIR", "/d\u{fffd}ta")]).unwrap_err().to_string();
    assert!(errors.contains("is not UTF-8 (KV_DATA_DIR)"), "{errors}");
}

#[test]
fn a_capital_m_in_a_duration_means_months_and_causes_a_warning() {
    let file = file("data_dir = '/a'\ncheck_interval = '1M'\nflush_interval = '1M'\nlog_cache = '30M'\n");
    let path = file.path().to_str().unwrap();
    let arguments = ["kv-node", "--config", path, "--flush-interval", "1m", "--merge-after", "30M"];
    let matches = command().try_get_matches_from(arguments).unwrap();
    let variable = |name: &str| (name == "KV_NODE_SILENCE_MAX").then(|| "2M".to_owned());
    let (config, warnings) = load_with_warnings(&matches, variable).unwrap();
    assert_eq!(config.merge_after, kv_proto::duration::parse("30months").unwrap());
    let keys: Vec<_> = warnings.iter().map(|warning| warning.split_once(':').unwrap().0).collect();
    assert_eq!(keys, ["check_interval", "merge_after", "node_silence_max"]);
    assert!(warnings.iter().all(|warning| warning.contains("means months")), "{warnings:?}");
}

#[test]
fn enumerated_values_ignore_letter_case() {
    let expected = load_from(&["--data-dir", "/Data", "--log-format", "json", "--bootstrap"], &[]).unwrap();
    let file = file("data_dir = '/Data'\nlog_format = 'JSON'\nbootstrap = 'True'\nmemory_budget = '512mib'\n");
    let with_budget = Config { memory_budget: 512 << 20, ..expected.clone() };
    assert_eq!(load_from(&["--config", file.path().to_str().unwrap()], &[]).unwrap(), with_budget);
    let variables = [("KV_DATA_DIR", "/Data"), ("KV_LOG_FORMAT", "Json"), ("KV_BOOTSTRAP", "TRUE")];
    assert_eq!(load_from(&[], &variables).unwrap(), expected);
    let flags = ["--data-dir", "/Data", "--log-format", "JSON", "--bootstrap=True", "--open-to-the-network=FALSE"];
    assert_eq!(load_from(&flags, &[]).unwrap(), expected);

    let filter = |directives| log_filter::parse(directives).unwrap();
    assert_eq!(filter("WARN,kv_raft=Debug"), filter("warn,kv_raft=debug"));
}

#[test]
fn a_file_with_invalid_toml_is_named() {
    let file = file("data_dir = \n");
    let text = load_from(&["--config", file.path().to_str().unwrap()], &[]).unwrap_err().to_string();
    assert!(text.contains(&format!("{} line 1: not valid TOML", file.path().display())), "{text}");
    assert!(!text.contains("is required"), "nobody knows what else it says: {text}");
    assert!(load_from(&["--config", "/nowhere"], &[]).unwrap_err().to_string().contains("cannot read /nowhere"));
}

#[test]
fn the_printed_configuration_loads_to_the_same_configuration() {
    let arguments = ["--data-dir", "/a \"b\"", "--join", "a:1,b:2", "--log-cache", "3KiB", "--log-cache=3000000B"];
    let config = load_from(&arguments[..4], &[("KV_LOG_CACHE", "3000001B")]).unwrap();
    let printed = file(&print(&config));
    assert_eq!(load_from(&["--config", printed.path().to_str().unwrap()], &[]).unwrap(), config);
}

#[test]
fn an_explicit_log_bytes_held_is_strict_even_if_it_equals_the_default() {
    let grows = |arguments: &[&str], variables: &[(&str, &str)]| {
        let config = load_from(&[&["--data-dir=/a"][..], arguments].concat(), variables).unwrap();
        config.log_bytes_held_grows()
    };
    let explicit = file("log_bytes_held = '8GiB'\n");
    assert!(grows(&[], &[]));
    assert!(!grows(&["--log-bytes-held=8GiB"], &[]) && !grows(&[], &[("KV_LOG_BYTES_HELD", "8192MiB")]));
    assert!(!grows(&["--config", explicit.path().to_str().unwrap()], &[]));
    assert!(!grows(&["--log-bytes-held-grows=false"], &[]));

    let printed = file(&print(&load_from(&["--data-dir=/a"], &[]).unwrap()));
    let path = printed.path().to_str().unwrap();
    assert!(grows(&["--config", path], &[]));
    let matches = command().try_get_matches_from(["kv-node", "--config", path, "--log-bytes-held=1GiB"]).unwrap();
    let (config, warnings) = load_with_warnings(&matches, |_| None).unwrap();
    assert!(!config.log_bytes_held_grows && warnings.concat().contains("log_bytes_held_grows: is ignored"));
}

#[test]
fn a_number_too_large_for_toml_is_printed_so_that_it_loads_again() {
    let largest = u64::MAX.to_string();
    let config = load_from(&["--data-dir", "/a", "--log-entries-kept", &largest], &[]).unwrap();
    let printed = file(&print(&config));
    assert_eq!(load_from(&["--config", printed.path().to_str().unwrap()], &[]).unwrap(), config);
}

#[test]
fn every_setting_is_documented_and_has_a_flag() {
    let help = command().render_long_help().to_string();
    for setting in settings::SETTINGS {
        assert!(help.contains(&format!("--{}", setting.flag())), "{}", setting.key);
        assert!(setting.help.len() > 4 && !setting.value.is_empty());
    }
}

/// `WRITE_DOCS=1` brings the page up to date.
#[test]
fn the_manual_is_up_to_date_with_every_setting() {
    const MARKS: (&str, &str) = ("<!-- settings -->\n", "<!-- /settings -->\n");
    let row = |setting: &settings::Setting| {
        let default = Some((setting.show)(&Config::default())).filter(|shown| !shown.is_empty());
        let default = default.map(|shown| format!("`{shown}`")).unwrap_or_default();
        let live = if setting.is_live() { " (live)" } else { "" };
        format!("| `{}`{live} | {default} | {} |\n", setting.key, setting.help)
    };
    let section = |group: &[settings::Setting]| {
        let rows: String = group.iter().map(row).collect();
        format!("### {}\n\n| key | default | description |\n|---|---|---|\n{rows}", group[0].subject)
    };
    let groups = settings::SETTINGS.chunk_by(|setting, next| setting.subject == next.subject);
    let tables = groups.map(section).collect::<Vec<String>>().join("\n");

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/configuration.md");
    let page = std::fs::read_to_string(path).unwrap();
    let (before, rest) = page.split_once(MARKS.0).unwrap();
    let (written, after) = rest.split_once(MARKS.1).unwrap();
    if std::env::var_os("WRITE_DOCS").is_some() {
        std::fs::write(path, format!("{before}{}{tables}{}{after}", MARKS.0, MARKS.1)).unwrap();
    } else {
        assert_eq!(written, tables, "docs/configuration.md is out of date: run this test with WRITE_DOCS=1");
    }
}
