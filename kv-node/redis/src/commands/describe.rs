//! The COMMAND, ACL and MODULE commands, which report command metadata to clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use bytes::Bytes;
use kv_resp::Reply;
use kv_values::args::{Args, quoted, short_text};
use kv_values::spec::{Effect, Flag, Keys};

use super::Handler::Now;
use super::{Access, Command, all, commands, find, help, syntax};
use crate::channels::glob;
use crate::failure::{Result, SYNTAX, error};
use crate::session::Session;

commands! { "server":
    "command|count" 2 User => Now(|_, _| Ok(tops().count().into())), "", "Counts the supported commands.";
    "command|list" -2 User => Now(list),
        "[FILTERBY <MODULE module-name|ACLCAT category|PATTERN pattern>]", "Lists the names of the commands.";
    "command|info" -2 User => Now(info),
        "[command-name [command-name ...]]", "Returns the arity, flags and key positions of commands.";
    "command|docs" -2 User => Now(docs),
        "[command-name [command-name ...]]", "Returns the summaries and arguments of commands.";
    "command|getkeys" -3 User => Now(keys),
        "command [arg [arg ...]]", "Returns the arguments of a command that are keys.";
    "command|help" 2 User => Now(help), "", "Lists the subcommands of COMMAND.";
    "acl|whoami" 2 User => Now(|session, _| Ok(session.identity()?.user.into())),
        "", "Returns the name of this connection's user.";
    "acl|cat" -2 User => Now(category), "[category]", "Lists the command categories, or the commands in one category.";
    "acl|help" 2 User => Now(help), "", "Lists the subcommands of ACL. Manage users and permissions with `kvctl user`.";
    "module|list" 2 User => Now(|_, _| Ok(Reply::Array(Vec::new()))),
        "", "Returns an empty list: modules are not supported.";
    "module|help" 2 User => Now(help), "", "Lists the subcommands of MODULE.";
}

/// The most names that COMMAND INFO accepts, because each adds a few kilobytes to the reply.
const NAMES_MAX: usize = 1024;

/// A command, a subcommand, or a container of subcommands such as CLIENT.
#[derive(Default)]
struct Entry {
    command: Option<&'static Command>,
    subcommands: Vec<&'static str>,
}

static ENTRIES: LazyLock<BTreeMap<&str, Entry>> = LazyLock::new(|| {
    let mut entries = BTreeMap::<_, Entry>::new();
    for command in all() {
        entries.entry(command.spec.name).or_default().command = Some(command);
        if let Some((container, _)) = command.spec.name.split_once('|') {
            entries.entry(container).or_default().subcommands.push(command.spec.name);
        }
    }
    entries
});

fn tops() -> impl Iterator<Item = &'static str> {
    ENTRIES.keys().copied().filter(|name| !name.contains('|'))
}

fn known(name: &Bytes) -> Option<&'static str> {
    ENTRIES.get_key_value(short_text(name).to_lowercase().as_str()).map(|(name, _)| *name)
}

/// Returns the given names that are known commands.
pub(super) fn named(names: &[Bytes]) -> BTreeSet<&'static str> {
    names.iter().filter_map(known).collect()
}

fn statuses(words: impl IntoIterator<Item = impl Into<std::borrow::Cow<'static, str>>>) -> Reply {
    Reply::Set(words.into_iter().map(|word| Reply::Status(word.into())).collect())
}

fn set<const N: usize>(flags: [(bool, &'static str); N]) -> Vec<&'static str> {
    flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).collect()
}

impl Command {
    pub(crate) fn reads(&self) -> bool {
        let is_reader = matches!(self.spec.effect, Effect::Reads | Effect::Scans | Effect::BlocksToRead);
        (is_reader && self.spec.name != "watch") || self.spec.name.ends_with("_ro")
    }

    fn writes(&self) -> bool {
        self.spec.effect.writes() || self.spec.name == "flushall"
    }

    pub(crate) fn is_admin(&self) -> bool {
        matches!(self.access, Access::Observer | Access::Operator)
            || matches!(self.spec.name, "config|set" | "acl|list" | "acl|users")
    }

    /// Returns the arguments that cluster clients route by. Shard channels are routed like keys.
    fn routed_by(&self) -> Keys {
        match self.spec.name {
            "spublish" => Keys::FIRST,
            "ssubscribe" | "sunsubscribe" => Keys::ALL,
            _ => self.spec.keys,
        }
    }

    fn flags(&self) -> Vec<&'static str> {
        let touches_none = self.spec.effect == Effect::None && !self.writes();
        set([
            (self.writes(), "write"),
            (self.reads(), "readonly"),
            // Redis marks no scripting command, because the commands that a script calls decide there.
            (self.writes() && self.spec.flags.contains(&Flag::DenyOom), "denyoom"),
            (self.is_admin(), "admin"),
            (self.group == "pubsub", "pubsub"),
            (!self.is_evaluated || self.spec.effect == Effect::Script, "noscript"),
            (self.spec.effect.blocks(), "blocking"),
            (touches_none, "loading"),
            (touches_none, "stale"),
            (self.access == Access::Anyone, "no_auth"),
            (matches!(self.spec.keys, Keys::Counted { .. } | Keys::Found(_)), "movablekeys"),
        ])
    }

    fn categories(&self) -> Vec<&'static str> {
        let is_about_all = matches!(self.spec.name, "flushall" | "flushdb" | "keys");
        let kind = match self.group {
            "generic" => "keyspace",
            "sorted-set" => "sortedset",
            "transactions" => "transaction",
            "server" if is_about_all || self.is_evaluated && self.reads() => "keyspace",
            "server" | "cluster" => "",
            other => other,
        };
        set([
            (self.reads(), "read"),
            (self.writes(), "write"),
            (!kind.is_empty(), kind),
            (self.is_admin(), "admin"),
            (self.spec.effect.blocks(), "blocking"),
            (self.is_admin() || is_about_all, "dangerous"),
        ])
    }

    /// Returns the first index, last index and step of the keys at fixed positions.
    fn positions(&self) -> [i64; 3] {
        match self.routed_by() {
            Keys::Range(first, last, step) => [first as i64, last.into(), step as i64],
            Keys::Counted { before: before @ 1.., .. } => [1, before as i64, 1],
            Keys::Found(_) if self.spec.syntax.starts_with("key ") => [1, 1, 1],
            Keys::None | Keys::Counted { .. } | Keys::Found(_) => [0; 3],
        }
    }

    fn key_specs(&self) -> Vec<Reply> {
        let flags = if self.group == "pubsub" {
            vec!["not_key"]
        } else if self.reads() {
            vec!["RO", "access"]
        } else {
            vec!["RW", "access", "update"]
        };
        let step = |kind: &'static str, fields: &[(&'static str, i64)]| {
            let fields = Reply::record(fields.iter().map(|&(name, value)| (name, value.into())));
            Reply::record([("type", kind.into()), ("spec", fields)])
        };
        let spec = |begin, find| {
            Reply::record([("flags", statuses(flags.clone())), ("begin_search", begin), ("find_keys", find)])
        };
        let [first, last, by] = self.positions();
        let range = [("lastkey", if last < 0 { last } else { last - first }), ("keystep", by), ("limit", 0)];
        let fixed = (first > 0).then(|| spec(step("index", &[("index", first)]), step("range", &range)));
        let movable = match self.spec.keys {
            Keys::Counted { at, .. } => {
                let counted = [("keynumidx", 0), ("firstkey", 1), ("keystep", 1)];
                Some(spec(step("index", &[("index", at as i64)]), step("keynum", &counted)))
            }
            Keys::Found(_) => Some(spec(step("unknown", &[]), step("unknown", &[]))),
            Keys::None | Keys::Range(..) => None,
        };
        fixed.into_iter().chain(movable).collect()
    }
}

fn info_of(name: &'static str) -> Option<Reply> {
    let Entry { command, subcommands } = ENTRIES.get(name)?;
    let arity = command.map_or(if name == "command" { -1 } else { -2 }, |command| command.spec.arity.into());
    let [first, last, step] = command.map_or([0; 3], Command::positions).map(Reply::Integer);
    let categories = command.map(Command::categories).unwrap_or_default();
    Some(Reply::Array(vec![
        name.into(),
        Reply::Integer(arity),
        statuses(command.map(Command::flags).unwrap_or_default()),
        first,
        last,
        step,
        statuses(categories.into_iter().map(|category| format!("@{category}"))),
        Reply::Set(Vec::new()),
        Reply::Set(command.map(Command::key_specs).unwrap_or_default()),
        Reply::array(subcommands.iter().copied().map(info_of)),
    ]))
}

fn docs_of(name: &'static str) -> Option<(&'static str, Reply)> {
    let Entry { command, subcommands } = ENTRIES.get(name)?;
    let group = command.or_else(|| ENTRIES.get(subcommands.first()?)?.command)?.group;
    let summary = command.map_or("Has subcommands.", |command| command.spec.summary);
    let mut fields = vec![("summary", summary.into()), ("group", group.into())];
    if let Some(command) = command.filter(|command| !command.spec.syntax.is_empty()) {
        fields.push(("arguments", syntax::arguments(command.spec.syntax, !command.key_specs().is_empty())));
    }
    if !subcommands.is_empty() {
        fields.push(("subcommands", Reply::record(subcommands.iter().copied().filter_map(docs_of))));
    }
    Some((name, Reply::record(fields)))
}

fn info(_: &Session, args: Args<'_>) -> Result<Reply> {
    match args.rest() {
        [] => Ok(Reply::array(tops().map(info_of))),
        names if names.len() > NAMES_MAX => Err(error("ERR too many names")),
        names => Ok(Reply::array(names.iter().map(|name| info_of(known(name)?)))),
    }
}

fn docs(_: &Session, args: Args<'_>) -> Result<Reply> {
    let names = if args.is_empty() { tops().collect() } else { named(args.rest()) };
    Ok(Reply::record(names.into_iter().filter_map(docs_of)))
}

fn in_category(category: &Bytes) -> Vec<&'static str> {
    let is_in =
        |command: &&Command| command.categories().iter().any(|one| category.eq_ignore_ascii_case(one.as_bytes()));
    all().iter().filter(is_in).map(|command| command.spec.name).collect()
}

fn list(_: &Session, mut args: Args<'_>) -> Result<Reply> {
    let mut names: Vec<_> = ENTRIES.keys().copied().collect();
    if args.keyword("FILTERBY") {
        if args.keyword("PATTERN") {
            let glob = glob(&args.take()?.to_ascii_lowercase())?;
            names.retain(|name| glob.matches(name.as_bytes()));
        } else if args.keyword("ACLCAT") {
            names = in_category(args.take()?);
        } else if args.keyword("MODULE") && args.take().is_ok() {
            names.clear();
        } else {
            return Err(SYNTAX);
        }
    }
    args.end()?;
    Ok(Reply::array(names))
}

fn keys(_: &Session, mut args: Args<'_>) -> Result<Reply> {
    let words = args.rest();
    known(args.take()?).ok_or(error("ERR Invalid command specified"))?;
    let spec = find(words).map_err(|_| error("ERR Invalid number of arguments specified for command"))?.spec;
    match (spec.keys, spec.keys.of(words)) {
        (Keys::None, _) => Err(error("ERR The command has no key arguments")),
        (_, keys) if keys.is_empty() && spec.effect != Effect::Script => {
            Err(error("ERR Invalid arguments specified for command"))
        }
        (_, keys) => Ok(Reply::array(keys.into_iter().cloned())),
    }
}

fn category(_: &Session, mut args: Args<'_>) -> Result<Reply> {
    let Ok(name) = args.take() else {
        return Ok(Reply::array(all().iter().flat_map(Command::categories).collect::<BTreeSet<_>>()));
    };
    args.end()?;
    let names = Some(in_category(name)).filter(|names| !names.is_empty());
    Ok(Reply::array(names.ok_or_else(|| format!("ERR Unknown category '{}'", quoted(name)))?))
}
