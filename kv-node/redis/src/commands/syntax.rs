//! Parses a command's syntax line, such as `key value [NX|XX]`, into the argument tree that COMMAND DOCS returns.

use kv_resp::Reply;

const MARKS: [char; 5] = ['[', ']', '<', '>', '|'];

#[derive(Clone, Debug, Default, PartialEq)]
struct Argument {
    /// The upper-case keyword that introduces the argument.
    token: Option<&'static str>,
    shape: Shape,
    is_optional: bool,
    is_repeated: bool,
    /// Whether each repetition includes the keyword.
    repeats_token: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
enum Shape {
    /// A keyword without a value.
    #[default]
    Token,
    Value(&'static str),
    Block(Vec<Argument>),
    OneOf(Vec<Argument>),
}

/// Returns the argument tree. If `has_keys` is true, values named `key` get the type `key`.
pub(super) fn arguments(syntax: &'static str, has_keys: bool) -> Reply {
    let pieces = syntax.split_whitespace().flat_map(|word| word.split_inclusive(MARKS));
    let pieces = pieces.flat_map(|piece| <[&str; 2]>::from(piece.split_at(piece.trim_end_matches(MARKS).len())));
    let whole = choice(&mut pieces.filter(|piece| !piece.is_empty()));
    Reply::array(parts(whole).iter().map(|argument| argument.to_reply(has_keys)))
}

fn of(shape: Shape) -> Argument {
    Argument { shape, ..Argument::default() }
}

/// Unwraps a plain block into its arguments. Any other argument is returned alone.
fn parts(argument: Argument) -> Vec<Argument> {
    if let Argument { token: None, shape: Shape::Block(parts), is_optional: false, is_repeated: false, .. } = argument {
        parts
    } else {
        vec![argument]
    }
}

/// Parses alternatives up to the matching closing bracket.
fn choice(pieces: &mut dyn Iterator<Item = &'static str>) -> Argument {
    let mut choices = Vec::new();
    let mut row = Vec::new();
    let mut is_repeated = false;
    while let Some(piece) = pieces.next().filter(|piece| !matches!(*piece, "]" | ">")) {
        match piece {
            "|" => choices.push(joined(std::mem::take(&mut row))),
            "..." => is_repeated = true,
            "<" => row.push(choice(pieces)),
            "[" => append_optional(&mut row, choice(pieces)),
            name if name.contains(char::is_lowercase) => row.push(of(Shape::Value(name))),
            token => row.push(Argument { token: Some(token), ..Argument::default() }),
        }
    }
    choices.push(joined(row));
    let one = <[Argument; 1]>::try_from(choices).map_or_else(|choices| of(Shape::OneOf(choices)), |[one]| one);
    if is_repeated { Argument { is_repeated, repeats_token: one.token.is_some(), ..one } } else { one }
}

/// Appends an optional argument, folding `a b [a b ...]` into one repeated argument.
fn append_optional(row: &mut Vec<Argument>, inner: Argument) {
    let once = Argument { is_repeated: false, repeats_token: false, ..inner.clone() };
    let start = (0..row.len()).find(|start| row.get(*start..).is_some_and(|end| joined(end.to_vec()) == once));
    let start = start.filter(|_| inner.is_repeated);
    row.truncate(start.unwrap_or(row.len()));
    row.push(Argument { is_optional: start.is_none(), ..inner });
}

/// Combines consecutive arguments into one.
fn joined(row: Vec<Argument>) -> Argument {
    match row.as_slice() {
        [one] => one.clone(),
        [Argument { token, shape: Shape::Token, is_optional: false, .. }, next]
            if next.token.is_none() && !next.is_optional =>
        {
            Argument { token: *token, ..next.clone() }
        }
        _ => of(Shape::Block(row)),
    }
}

impl Argument {
    fn name(&self) -> String {
        match (&self.shape, self.token) {
            (Shape::Value(name), _) => (*name).to_owned(),
            (Shape::Token, token) | (_, token @ Some(_)) => token.unwrap_or_default().to_lowercase(),
            (Shape::Block(parts) | Shape::OneOf(parts), None) => {
                parts.iter().map(Self::name).collect::<Vec<_>>().join("-")
            }
        }
    }

    fn to_reply(&self, has_keys: bool) -> Reply {
        let (kind, parts) = match &self.shape {
            Shape::Token => ("pure-token", None),
            Shape::Value("key") if has_keys => ("key", None),
            Shape::Value("pattern") => ("pattern", None),
            Shape::Value(_) => ("string", None),
            Shape::Block(parts) => ("block", Some(parts)),
            Shape::OneOf(parts) => ("oneof", Some(parts)),
        };
        let flags =
            [(self.is_optional, "optional"), (self.is_repeated, "multiple"), (self.repeats_token, "multiple_token")];
        let flags: Vec<_> =
            flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| Reply::Status(flag.into())).collect();
        let fields = [
            ("name", Some(self.name().into())),
            ("type", Some(kind.into())),
            ("key_spec_index", (kind == "key").then_some(Reply::Integer(0))),
            ("token", self.token.map(Reply::from)),
            ("flags", (!flags.is_empty()).then_some(Reply::Set(flags))),
            ("arguments", parts.map(|parts| Reply::array(parts.iter().map(|part| part.to_reply(has_keys))))),
        ];
        Reply::record(fields.into_iter().filter_map(|(name, value)| Some((name, value?))))
    }
}
