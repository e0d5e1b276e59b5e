//! Shortens the keys of one list so that the characters in which they differ stay visible.
//!
//! A key's branch points are the positions at which it first differs from another key of the list. They are kept, and
//! the longest runs between them lose their middle:
//!
//! ```text
//! by-user/0cfde210-234c-4581/order-1001    by-user/0cf…/order-1001
//! by-user/0cfde210-234c-4581/order-1002    by-user/0cf…/order-1002
//! ```
//!
//! Invariants: different keys never become the same text, even if the result then exceeds the width.
//!
//! Not here: previews of values, which keep only their start ([`shorten`](super::shorten)).

use std::collections::BTreeMap;

const ELLIPSIS: char = '…';

/// Shortens each text to `chars_max` characters. The results have the order of `texts`.
pub fn abbreviate(texts: &[impl AsRef<str>], chars_max: usize) -> Vec<String> {
    abbreviate_to_width(texts, chars_max, |_| 1)
}

/// Shortens a text that is shown alone, by omitting its middle.
pub fn abbreviate_one(text: &str, chars_max: usize) -> String {
    abbreviate(&[text], chars_max).concat()
}

/// Like [`abbreviate`], for a display on which characters have different widths.
pub fn abbreviate_to_width(texts: &[impl AsRef<str>], width: usize, width_of: fn(char) -> usize) -> Vec<String> {
    let fitter = Fitter { width, width_of };
    let texts: Vec<&str> = texts.iter().map(AsRef::as_ref).collect();
    if texts.iter().all(|text| fitter.measure(text) <= width) {
        return texts.into_iter().map(str::to_owned).collect();
    }
    let mut sorted = texts.clone();
    sorted.sort_unstable();
    sorted.dedup();
    let fitted: BTreeMap<&str, String> =
        sorted.iter().zip(branch_points(&sorted)).map(|(text, points)| (*text, fitter.fit(text, &points))).collect();
    // Runs that differ only in their length can become the same text.
    let mut uses = BTreeMap::<&str, usize>::new();
    for short in fitted.values() {
        *uses.entry(short).or_default() += 1;
    }
    let is_unique = |short: &&str| uses.get(short) == Some(&1) && !fitted.contains_key(short);
    let shown = |text: &str| fitted.get(text).map(String::as_str).filter(is_unique).unwrap_or(text).to_owned();
    texts.into_iter().map(shown).collect()
}

/// Returns the branch points of each of the sorted texts, as ascending byte offsets.
fn branch_points(sorted: &[&str]) -> Vec<Vec<usize>> {
    let shared: Vec<usize> =
        sorted.iter().zip(sorted.iter().skip(1)).map(|(one, next)| shared_bytes(one, next)).collect();
    let with_earlier = running_minima(shared.iter().copied());
    let with_later = running_minima(shared.iter().copied().rev());
    let merge = |(mut points, later): (Vec<usize>, Vec<usize>)| {
        points.extend(later);
        points.sort_unstable();
        points.dedup();
        points
    };
    with_earlier.into_iter().zip(with_later.into_iter().rev()).map(merge).collect()
}

/// Given the prefix lengths that neighbours share, returns for each text the lengths that it shares with the texts
/// before it. Two sorted texts share the minimum of the lengths between them.
fn running_minima(shared: impl Iterator<Item = usize>) -> Vec<Vec<usize>> {
    let mut minima = Vec::new();
    let mut all = vec![Vec::new()];
    for length in shared {
        minima.retain(|earlier| *earlier < length);
        minima.push(length);
        all.push(minima.clone());
    }
    all
}

/// Returns the length of the common prefix, which ends between two characters.
fn shared_bytes(one: &str, other: &str) -> usize {
    one.chars().zip(other.chars()).take_while(|(left, right)| left == right).map(|(left, _)| left.len_utf8()).sum()
}

/// Fits texts into a width.
struct Fitter {
    width: usize,
    width_of: fn(char) -> usize,
}

impl Fitter {
    fn measure(&self, text: &str) -> usize {
        text.chars().map(self.width_of).sum()
    }

    /// Keeps the characters at `points`, and limits the runs between them to the largest width with which the text fits.
    fn fit(&self, text: &str, points: &[usize]) -> String {
        let mut runs = Vec::new();
        let mut start = 0;
        for &point in points {
            let Some(kept) = text.get(point..).and_then(|rest| rest.chars().next()) else { continue };
            runs.push((text.get(start..point).unwrap_or_default(), Some(kept)));
            start = point + kept.len_utf8();
        }
        runs.push((text.get(start..).unwrap_or_default(), None));
        let widths: Vec<usize> = runs.iter().map(|(run, _)| self.measure(run)).collect();
        let kept_width: usize = runs.iter().filter_map(|(_, kept)| kept.map(self.width_of)).sum();
        let fits = |limit: &usize| kept_width + widths.iter().map(|run| run.min(limit)).sum::<usize>() <= self.width;
        let limit = (1..=self.width).rev().find(fits).unwrap_or(1);
        let mut fitted = String::new();
        for (run, kept) in runs {
            fitted += &self.without_middle(run, limit);
            fitted.extend(kept);
        }
        fitted
    }

    fn without_middle(&self, run: &str, limit: usize) -> String {
        if self.measure(run) <= limit {
            return run.to_owned();
        }
        let start: String = self.take(run.chars(), (limit - 1) / 2).collect();
        let end: Vec<char> = self.take(run.chars().rev(), limit - 1 - self.measure(&start)).collect();
        start.chars().chain([ELLIPSIS]).chain(end.into_iter().rev()).collect()
    }

    fn take(&self, characters: impl Iterator<Item = char>, width: usize) -> impl Iterator<Item = char> {
        let mut taken = 0;
        characters.take_while(move |character| {
            taken += (self.width_of)(*character);
            taken <= width
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn keys_keep_the_part_in_which_they_differ_wherever_it_is() {
        let filler = "-".repeat(40);
        for (template, expected) in [
            (format!("#{filler}end"), "#-------…-----end"),
            (format!("start{filler}#{filler}end"), "sta…----#---…-end"),
            (format!("start{filler}#"), "start--…--------#"),
        ] {
            let with = |text: &str| ["2", "1", "3", "1"].map(|digit| text.replace('#', digit));
            assert_eq!(abbreviate(&with(&template), 17), with(expected));
        }
    }

    #[test]
    fn a_key_keeps_its_difference_from_keys_that_are_not_its_neighbours() {
        let key = |user, order| format!("tenant/0cfde210-234c/{user}/2030-01-04T17:38:05Z/{order}");
        let keys: Vec<_> = ["a", "b"].into_iter().flat_map(|user| [1, 2, 3].map(|order| key(user, order))).collect();
        let shown = abbreviate(&keys, 20);
        assert_eq!([&shown[1], &shown[4]], ["tena…34c/a/203…05Z/2", "tena…34c/b/203…05Z/2"]);
    }

    #[test]
    fn a_key_that_fits_is_unchanged_and_a_single_key_loses_its_middle() {
        assert_eq!(abbreviate(&["", "abcde", "vwxyz!"], 5), ["", "abcde", "vw…z!"]);
        assert_eq!(abbreviate_one("äöü-äöü-äöü", 7), "äöü…äöü");
        assert_eq!(abbreviate(&[""; 0], 5), [""; 0]);
    }

    #[test]
    fn wide_characters_count_by_their_width() {
        let width_of = |character: char| if character > ELLIPSIS { 2 } else { 1 };
        assert_eq!(abbreviate_to_width(&["漢字漢字漢一", "漢字漢字漢二"], 8, width_of), ["漢…漢一", "漢…漢二"]);
    }

    #[test]
    fn different_keys_never_look_alike() {
        // All pairs of texts of up to five characters, from an alphabet that includes the ellipsis.
        let mut texts = vec![String::new()];
        for length in 0..5 {
            let longest = texts.iter().filter(|text| text.chars().count() == length);
            let longer: Vec<_> = longest.flat_map(|text| ['a', ELLIPSIS].map(|last| format!("{text}{last}"))).collect();
            texts.extend(longer);
        }
        for width in [0, 2, 4] {
            assert_eq!(BTreeSet::from_iter(abbreviate(&texts, width)).len(), texts.len());
            for (one, other) in texts.iter().flat_map(|one| texts.iter().map(move |other| (one, other))) {
                let shown = abbreviate(&[one, other], width);
                assert_eq!(shown[0] == shown[1], one == other, "{one} and {other} in {width}");
            }
        }
    }
}
