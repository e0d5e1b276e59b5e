//! Tests of the parser and the planner. The cluster's state is written as a file too.

use std::path::Path;

use kv_proto::levels::EXPLICIT_RETENTIONS;

use super::manifest::Manifest;
use super::plan::plan;
use super::state::ClusterState;
use crate::io::style::Style;

/// Returns the diff, or the problems. The caller is the user `me` with the role `ops`.
fn outcome(cluster: &str, file: impl Into<Vec<u8>>, prune: bool) -> String {
    outcome_in(ClusterState::default(), cluster, file, prune)
}

/// Like [`outcome`], with the other facts about the cluster from `state`.
fn outcome_in(state: ClusterState, cluster: &str, file: impl Into<Vec<u8>>, prune: bool) -> String {
    let mut problems = Vec::new();
    let current = Manifest::parse(cluster.into(), Path::new("-"), &mut problems);
    assert_eq!(problems, []);
    let objects = current.objects.into_iter().map(|(id, object)| (id, object.fields)).collect();
    let mut state = ClusterState { objects, ..state };
    state.caller.name = "me".to_owned();
    state.caller.roles = vec!["ops".to_owned()];
    let manifest = Manifest::parse(file.into(), Path::new("-"), &mut problems);
    let changes = plan(&manifest, &state, prune, &mut problems);
    problems.sort();
    if problems.is_empty() {
        return changes.iter().map(|change| change.render(Style::default())).collect();
    }
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

#[test]
fn formats_encodings_and_line_endings_give_the_same_plan() {
    let expected =
        "+ keyspace 007\n    audit: off\n    max_age: 1h\n+ role no\n    grants: [read:007:é, write:007:é]\n";
    for text in [
        "---\nkeyspaces:\n  007:\n    audit: off\n    max_age: 1h\nroles:\n  no:\n    grants:\n    - read,write:007:é\n---",
        "# a: b\n[keyspaces.007]\naudit = 'OFF'\nmax-age = '60m'\n[roles]\nno.grants = ['write:007:é', 'read:007:é']\n",
        r#"{"roles":{"no":{"grants":"read,write:007:é"}},"keyspaces":{"007":{"audit":"off","max_age":"3600s"}}}"#,
    ] {
        for text in [text.to_owned(), format!("\u{feff}{}", text.replace('\n', "\r\n")), text.replace('\n', "\r")] {
            let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
            for bytes in [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                assert_eq!(outcome("{}", bytes, false), expected, "{text}");
            }
        }
    }
}

#[test]
fn aliases_and_merge_keys_are_expanded_within_a_limit() {
    let file = "tenants: {a: &a {ops: 1, connections: 2}, b: {ops: 3, <<: *a}}";
    assert!(outcome("{}", file, false).ends_with("+ tenant b\n    connections: 2\n    ops: 3\n"));
    let levels: Vec<_> = (0..40).map(|level| format!("- &a{} [*a{level}, *a{level}]", level + 1)).collect();
    assert!(outcome("{}", format!("- &a0 x\n{}", levels.join("\n")), false).ends_with("expand to too much data"));
}

#[test]
fn problems_name_their_line_and_field() {
    for (file, expected) in [
        (&b""[..], "line 1: the file is empty"),
        (b"users:\n# \xff", "line 2: not UTF-8"),
        (b"users:\n  a:\n\0  b:", "line 3: contains a NUL"),
        (b"users:\n  a: b: c", "line 2: not valid YAML"),
        (b"[users.a]\nroles = x", "line 2: not valid TOML"),
        (b"users: {}\n---\nroles: {}", "line 3: a second YAML document"),
        (b"users:\n\xc2\xa0 a:", "line 2: contains a no-break space"),
        (b"backup_schedules: {a: {target: 's3://id:key@b'}}", "line 1: backup_schedules.a.target: the URL has"),
        (b"users: !include x", "line 1: YAML tags"),
        (b"user: {}", "line 1: user: unknown section"),
        (b"users:\n- name: a", "line 1: users: expected a mapping"),
        (b"users:\n  a:\n  a:", "line 3: users.a: is also on line 2"),
        (b"users:\n  a:\n    password: x", "line 3: users.a.password: unknown field"),
        (b"users:\n  a:\n    roles:", "line 3: users.a.roles: has no value"),
        (b"users:\n  a:\n    roles: [r]", "line 3: users.a.roles: role \"r\" is neither"),
        (b"users: {a: {etcd_keyspace: k}}", "line 1: users.a.etcd_keyspace: keyspace \"k\" is neither"),
        (b"users: {a: {etcd_keyspace: k}}\nkeyspaces: {k: }", "line 1: users.a.etcd_keyspace: keyspace \"k\" is not"),
        (b"[tenants.a]\n\nops = -1", "line 3: tenants.a.ops: expected a whole number"),
        (b"tenants: {a: {encrypted: yes}}", "line 1: tenants.a.encrypted: encryption needs a cluster secret"),
        (b"keyspaces: {a: {max_age: 500ms}}", "line 1: keyspaces.a.max_age: must be whole seconds"),
        (b"keyspaces: {a: {max_age: 30M}}", "line 1: keyspaces.a.max_age: the unit M"),
        (b"keyspaces: {a: {kind: Etcd}}", "line 1: keyspaces.a.kind: for an etcd keyspace, replace this field with"),
        (b"roles: {admin: {}}", "line 1: roles.admin: the built-in role"),
        (b"roles: {a: {grants: [read,write:k]}}", "line 1: roles.a.grants: read before write:k is ambiguous"),
        (b"roles: {a: {grants: ['manage:k']}}", "line 1: roles.a.grants: \"manage:k\": only read and write"),
        (b"backup_schedules: {a: {}}", "line 1: backup_schedules.a: needs a target"),
        (b"backup_schedules: {a: {target: /b}, b: {target: /b/}}", "line 1: backup_schedules.a.target: schedule \"b\""),
    ] {
        let found = outcome("{}", file, false);
        assert!(found.starts_with(expected), "{expected}: {found}");
    }
}

#[test]
fn an_empty_toml_file_is_refused_too() {
    let mut problems = Vec::new();
    Manifest::parse(Vec::new(), Path::new("a.toml"), &mut problems);
    assert!(problems[0].to_string().contains("the file is empty"));
}

#[test]
fn an_explicit_retention_of_0_replaces_the_default_where_the_cluster_records_it() {
    let file = "keyspaces: {a: {retention: 0}}";
    let diff = |feature_level| {
        let default_retentions = [(super::schema::Kind::Keyspace, "a".to_owned())].into();
        outcome_in(ClusterState { feature_level, default_retentions, ..ClusterState::default() }, file, file, false)
    };
    let planned = diff(EXPLICIT_RETENTIONS);
    assert!(planned.starts_with("~ keyspace a\n") && planned.contains("consumer groups will not"), "{planned}");
    assert_eq!(diff(EXPLICIT_RETENTIONS - 1), "");
    assert_eq!(outcome(file, file, false), "");
}

#[test]
fn only_declared_mutable_fields_change() {
    let cluster = "keyspaces: {a: {kind: hash, retention: 1h, audit: all}, b: {}}";
    assert_eq!(outcome(cluster, "keyspaces: {a: {retention: 60m, shards: 9}}", false), "");
    assert_eq!(outcome(cluster, "keyspaces: {a: {retention: 2h}}", false), "~ keyspace a\n    retention: 1h -> 2h\n");
    assert!(outcome(cluster, "keyspaces: {a: {kind: range}}", false).contains("is hash and cannot change to range"));
}

#[test]
fn pruning_covers_the_sections_of_the_file_in_dependency_order() {
    let cluster =
        "{tenants: {t: {}}, keyspaces: {k: {tenant: t}}, users: {u: {}}, backup_schedules: {s: {target: /b}}}";
    let file = "tenants: {}\nkeyspaces: {}\nusers:\nbackup_schedules: {new: {target: /b}}";
    let expected = "\
- backup_schedule s
    note: its backups stay in the target
+ backup_schedule new
    target: /b
- keyspace k
    ! discards all its keys, with their old versions
- tenant t
";
    assert_eq!(outcome(cluster, file, true), expected);
    assert!(outcome(cluster, "tenants: {}", true).contains("tenants.t: --prune would delete it, but keyspace \"k\""));
}

#[test]
fn exactly_the_changes_that_discard_data_are_marked() {
    let cluster = "
        keyspaces: {plain: {retention: 0, max_age: 0}, limited: {retention: 2h, max_age: 2h}}
        users: {u: {}}
        backup_schedules: {all: {target: /a, keep: 0}, month: {target: /m, keep: 30d}}";
    for (file, prune, expected) in [
        ("keyspaces: {limited: {retention: 1h}}", false, "versions that were replaced more than 1h 0m ago"),
        ("keyspaces: {limited: {retention: 0}}", false, "all old versions"),
        ("keyspaces: {limited: {max_age: 1h}}", false, "every key written from now on, at most 1h 0m after"),
        ("keyspaces: {plain: {max_age: 9d}}", false, "every key written from now on"),
        ("keyspaces: {plain: {}}", true, "all its keys"),
        ("users: {}", true, "the user's password and API keys"),
        ("backup_schedules: {month: {target: /m, keep: 7d}}", false, "backups and archived changes"),
        ("backup_schedules: {all: {target: /a, keep: 90d}}", false, "backups and archived changes"),
        ("backup_schedules: {renamed: {target: 'file:///m/', keep: 7d}}", true, "backups and archived changes"),
    ] {
        let diff = outcome(cluster, file, prune);
        assert!(diff.contains(&format!("    ! discards {expected}")), "{file}: {diff}");
        assert_eq!(diff.matches('!').count(), 1, "{file}: {diff}");
    }
    for (file, prune) in [
        ("keyspaces: {limited: {retention: 3h, max_age: 3h}, plain: {retention: 1h}, new: {max_age: 1h}}", false),
        ("keyspaces: {limited: {max_age: 0}}", false),
        ("backup_schedules: {month: {target: /m, keep: 0}}", false),
        ("backup_schedules: {month: {target: /m, every: 2d}}", false),
        ("backup_schedules: {renamed: {target: /m, keep: 30d}}", true),
    ] {
        let diff = outcome(cluster, file, prune);
        assert!(diff.starts_with(['+', '~', '-']) && !diff.contains('!'), "{file}: {diff}");
    }
}

#[test]
fn notes_name_the_effects_that_the_fields_do_not_show() {
    let cluster = "backup_schedules: {s: {target: /b, archive: true, users: true}}";
    for (file, expected) in [
        ("backup_schedules: {s: {target: /b, archive: false}}", "changes are no longer archived"),
        ("backup_schedules: {s: {target: /b, users: false}}", "users, roles and tenants are no longer"),
        ("{keyspaces: {k: {}}, backup_schedules: {s: {target: /b, keyspaces: k}}}", "keyspaces that it does not list"),
        ("backup_schedules: {s: {target: /other, keep: 7d}}", "`keep` also applies"),
        ("keyspaces: {k: {leader_zones: [north]}}", "no node is in leader zone north"),
    ] {
        let diff = outcome(cluster, file, false);
        assert!(diff.contains(&format!("    note: {expected}")) && diff.matches("note").count() == 1, "{diff}");
    }
}

#[test]
fn an_encrypted_tenant_is_pruned_only_if_that_destroys_no_keys() {
    let pruned = |state| outcome_in(state, "tenants: {t: {encrypted: true}}", "tenants: {}", true);
    let refused = pruned(ClusterState::default());
    assert!(refused.starts_with("line 1: tenants.t: ") && refused.contains("kvctl upgrade finish"), "{refused}");
    let kept = pruned(ClusterState { keeps_tenant_keys: true, ..ClusterState::default() });
    assert!(kept.starts_with("- tenant t\n    note: its encryption keys are kept"), "{kept}");
    assert_eq!(
        pruned(ClusterState { erased_tenants: ["t".to_owned()].into(), ..ClusterState::default() }),
        "- tenant t\n"
    );
}

#[test]
fn only_a_file_that_names_encryption_at_rest_turns_it_off() {
    let cluster = "settings: {encrypt_at_rest: true, slow_request: 1s}";
    let pruned = outcome(cluster, "settings: {}", true);
    assert!(pruned.contains("slow_request") && !pruned.contains("encrypt_at_rest"), "{pruned}");
    let named = outcome(cluster, "settings: {encrypt_at_rest: false}", true);
    assert!(named.contains("true -> false"), "{named}");
}

#[test]
fn the_caller_keeps_its_permissions_and_changes_last() {
    let cluster = "{roles: {ops: {grants: [manage, observe]}}, users: {me: {roles: [ops]}}}";
    for file in [
        "users: {}",
        "roles: {}",
        "users: {me: {roles: []}}",
        "roles: {ops: {grants: [observe]}}",
        "roles: {ops: {grants: [manage]}}",
        "{roles: {new: {grants: [manage, observe]}}, users: {me: {roles: [new]}}}",
    ] {
        assert!(outcome(cluster, file, true).contains("you would lose the"), "{file}");
    }
    let file = "{roles: {r: {}}, users: {me: {roles: [ops, r]}, z: {}}}";
    assert_eq!(outcome(cluster, file, false), "+ role r\n+ user z\n~ user me\n    roles: [ops] -> [ops, r]\n");
}

#[test]
fn a_file_with_the_maximum_of_users_and_roles_is_planned() {
    let pair = |n| format!("[roles.r{n}]\ngrants = ['read::{n}/']\n[users.u{n}]\nroles = ['r{n}']\n");
    let file: String = (0..10_000).map(pair).collect();
    assert_eq!(outcome("{}", file.as_str(), true).lines().count(), 40_000);
    assert_eq!(outcome(&file, file.as_str(), true), "");
}

#[test]
fn a_keyspace_without_a_tenant_can_get_one_that_is_not_encrypted() {
    let cluster =
        "{tenants: {t: {}, u: {}, e: {encrypted: true}}, keyspaces: {free: {tenant: ''}, owned: {tenant: u}}}";
    let added = outcome(cluster, "keyspaces: {free: {tenant: t}}", false);
    assert!(added.starts_with("~ keyspace free\n    tenant: "), "{added}");
    assert!(outcome(cluster, "keyspaces: {free: {tenant: e}}", false).contains("cannot get an encrypted tenant"));
    assert!(outcome(cluster, "keyspaces: {owned: {tenant: t}}", false).contains("is u and cannot change to t"));
}
