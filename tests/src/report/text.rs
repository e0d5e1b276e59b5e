//! Numbers and lists as the page writes them.

/// The number with commas between its thousands.
pub(super) fn number(value: u64) -> String {
    if value < 1000 { value.to_string() } else { format!("{},{:03}", number(value / 1000), value % 1000) }
}

/// The number and its noun: "1 fault", "2 faults".
pub(super) fn counted(value: u64, noun: &str) -> String {
    format!("{} {noun}{}", number(value), if value == 1 { "" } else { "s" })
}

/// "a", "a and b", "a, b and c".
pub(super) fn list<S: AsRef<str>>(items: &[S]) -> String {
    let items: Vec<&str> = items.iter().map(|item| item.as_ref()).collect();
    match items.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => items.concat(),
    }
}

/// The noun and the names: "part a", "parts a and b".
pub(super) fn named<S: AsRef<str>>(noun: &str, names: &[S]) -> String {
    format!("{noun}{} {}", if names.len() == 1 { "" } else { "s" }, list(names))
}
