//! Numbers, lists and tables as the page writes them.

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
    joined(items, "and")
}

/// "a", "a or b", "a, b or c".
pub(super) fn alternatives<S: AsRef<str>>(items: &[S]) -> String {
    joined(items, "or")
}

fn joined<S: AsRef<str>>(items: &[S], conjunction: &str) -> String {
    let items: Vec<&str> = items.iter().map(|item| item.as_ref()).collect();
    match items.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} {conjunction} {last}", others.join(", ")),
        _ => items.concat(),
    }
}

/// Ends each sentence with a full stop and a line break.
pub(super) fn lines(sentences: &[String]) -> String {
    sentences.iter().flat_map(|sentence| [sentence.as_str(), ".\n"]).collect()
}

/// The noun and the names: "part a", "parts a and b".
pub(super) fn named<S: AsRef<str>>(noun: &str, names: &[S]) -> String {
    format!("{noun}{} {}", if names.len() == 1 { "" } else { "s" }, list(names))
}

/// A share in percent. It is rounded down, so that it never seems to reach a goal that it missed.
pub(super) fn percent(part: u64, whole: u64, decimals: u32) -> String {
    let scale = 10_u64.pow(decimals);
    let scaled = part * 100 * scale / whole.max(1);
    format!("{}.{:0width$}%", scaled / scale, scaled % scale, width = decimals as usize)
}

pub(super) fn seconds(milliseconds: u64) -> String {
    format!("{:.1} s", milliseconds as f64 / 1000.0)
}

pub(super) fn minutes(seconds: u64) -> String {
    format!("{:.1}", seconds as f64 / 60.0)
}

/// A Markdown table; nothing if it has no rows. A column whose title ends in `:` is aligned to the right.
pub(super) fn table<const N: usize>(titles: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let rows: Vec<String> = rows.into_iter().map(|row| row.map(|cell| cell.replace('|', "\\|")).join(" | ")).collect();
    if rows.is_empty() {
        return String::new();
    }
    let rule = titles.map(|title| if title.ends_with(':') { "--:" } else { "---" }).join("|");
    let titles = titles.map(|title| title.trim_end_matches(':')).join(" | ");
    format!("| {titles} |\n|{rule}|\n| {} |\n", rows.join(" |\n| "))
}

pub(super) fn yes_or_no(is_yes: bool) -> String {
    if is_yes { "yes" } else { "**no**" }.to_owned()
}
