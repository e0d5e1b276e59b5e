//! The Redis commands that kv does not support, with alternatives, for `kvctl redis check`.
//!
//! Not here: the supported commands (kv-values, which kvctl does not link because it embeds Lua).

use super::findings::Topic;

const MODULES: Topic = calls("module_commands", "module commands", "avoid them, or leave their keys on Redis");

/// Command names as in `INFO commandstats`. A name without `|` includes its subcommands.
const UNSUPPORTED: [(&str, Topic); 7] = [
    ("restore-asking migrate", calls("dump_commands", "key migration", "use DUMP and RESTORE, or kvctl replicate")),
    (
        "move swapdb",
        calls(
            "database_commands",
            "cross-database commands",
            "an import applies them, but applications must keep such keys in one database and RENAME them",
        ),
    ),
    ("debug", calls("debug", "DEBUG", "remove it from the application")),
    ("acl|setuser acl|deluser acl|load acl|save", calls("acl", "ACL user management", "use kvctl user and kvctl role")),
    (
        "increx xnack xcfgset xidmprecord",
        calls("newer_commands", "some commands of Redis 8", "do the same in a transaction or a script"),
    ),
    (
        "arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext arop \
         arring arscan arseek arset",
        calls("array_commands", "array commands", "use lists or hashes"),
    ),
    ("vadd vrem vsim vemb vcard vdim vinfo vlinks vrandmember vrange vgetattr vsetattr vismember", MODULES),
];

const fn calls(id: &'static str, what: &'static str, advice: &'static str) -> Topic {
    Topic { id, what, unit: "call", advice }
}

/// Returns the topic of an unsupported command, or `None` if the command is supported.
pub(super) fn topic(name: &str) -> Option<Topic> {
    // A module may register its commands in capitals, as the vector sets of Redis 8 do.
    let name = name.to_ascii_lowercase();
    let first = name.split('|').next().unwrap_or(&name);
    let found = UNSUPPORTED.iter().find(|(names, _)| names.split(' ').any(|known| known == name || known == first));
    found.map(|(_, topic)| *topic).or(name.contains('.').then_some(MODULES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subcommand_is_judged_by_itself_or_by_its_command() {
        let ids = ["debug|sleep", "acl|setuser", "json.get", "acl|list", "get"].map(|name| Some(topic(name)?.id));
        assert_eq!(ids, [Some("debug"), Some("acl"), Some("module_commands"), None, None]);
    }

    #[test]
    fn commands_of_redis_8_are_found_as_its_statistics_spell_them() {
        let ids = ["VADD", "arset", "arop", "increx"].map(|name| topic(name).map(|topic| topic.id));
        assert_eq!(ids, ["module_commands", "array_commands", "array_commands", "newer_commands"].map(Some));
    }
}
