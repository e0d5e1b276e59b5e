//! Formats lists and timeouts consistently for errors, reports and command output.

use std::time::Duration;

/// Formats a list as `1`, `1 and 2` or `1, 2 and 3`; `none` if it is empty.
#[must_use]
pub fn list<T: ToString>(items: &[T]) -> String {
    let words: Vec<String> = items.iter().map(ToString::to_string).collect();
    match words.split_last() {
        None => "none".to_owned(),
        Some((only, [])) => only.clone(),
        Some((last, rest)) => format!("{} and {last}", rest.join(", ")),
    }
}

/// Like [`list`], but names at most `named_max` items and counts the others, as in `1, 2 and 7 more`.
#[must_use]
pub fn short_list<T: ToString>(items: &[T], named_max: usize) -> String {
    let mut words: Vec<String> = items.iter().take(named_max).map(ToString::to_string).collect();
    if items.len() > named_max {
        words.push(format!("{} more", items.len() - named_max));
    }
    list(&words)
}

/// Formats node ids as `node 7` or `nodes 2 and 4`; `no node` if there are none.
#[must_use]
pub fn nodes<T: ToString>(ids: &[T]) -> String {
    match ids {
        [] => "no node".to_owned(),
        [only] => format!("node {}", only.to_string()),
        several => format!("nodes {}", list(several)),
    }
}

/// Formats a timeout as `3s`, `1.5s` or `300ms`. Rounds it, because the time left for one step is slightly less than
/// the timeout that the user set.
#[must_use]
pub fn limit(limit: Duration) -> String {
    let nanos = u64::try_from(limit.as_nanos()).unwrap_or(u64::MAX);
    let to = |digits: u32| {
        let unit = 10_u64.pow(nanos.checked_ilog10().unwrap_or(0).saturating_sub(digits - 1));
        (nanos / unit + u64::from(nanos % unit >= unit.div_ceil(2))).saturating_mul(unit)
    };
    let round = to(2);
    format!("{:?}", Duration::from_nanos(if round.abs_diff(nanos) <= nanos / 100 { round } else { to(3) }))
}

/// Whether a JWT, an API key or a login token was passed in place of a path. An error must not show such a path.
#[must_use]
pub fn looks_like_token(path: &std::path::Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    ["eyJ", "kvkey-", "kvtoken-"].iter().any(|prefix| name.trim_start().starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_formatted_with_commas_and_a_final_and() {
        let lists: [&[u64]; 4] = [&[], &[7], &[1, 2], &[1, 2, 3]];
        assert_eq!(lists.map(list), ["none", "7", "1 and 2", "1, 2 and 3"]);
        assert_eq!(lists.map(|items| short_list(items, 2)), ["none", "7", "1 and 2", "1, 2 and 1 more"]);
        let nodes: [String; 3] = [nodes::<u64>(&[]), nodes(&[7]), nodes(&[2, 4])];
        assert_eq!(nodes, ["no node", "node 7", "nodes 2 and 4"]);
    }

    #[test]
    fn a_time_limit_is_rounded_and_formatted_in_readable_units() {
        let limits = [(2_999_965_325, "3s"), (5_000_000_000, "5s"), (1_500_000_000, "1.5s"), (299_976_405, "300ms")];
        for (nanos, text) in limits.into_iter().chain([
            (1_250_000_000, "1.25s"),
            (125_000_000_000, "125s"),
            (974_322, "970µs"),
            (60_000_000_000, "60s"),
            (7, "7ns"),
            (0, "0ns"),
        ]) {
            assert_eq!(limit(Duration::from_nanos(nanos)), text);
        }
    }
}
