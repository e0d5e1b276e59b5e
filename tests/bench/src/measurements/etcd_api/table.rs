//! A table that compares figures with a baseline, shows the spread of their rounds, and evaluates goals.

use super::generator::LoadResult;
use crate::markdown::{header, line, number, spread};
use crate::record::{SavedTable, median, most};

const NOT_MEASURED: &str = "not measured";

#[derive(Clone, Copy, Debug)]
pub(super) enum Goal {
    /// A bound on the median divided by the baseline's median.
    RatioAtLeast(f64),
    RatioAtMost(f64),
    /// A bound on every round.
    AtMost(f64),
}

/// The rounds of one workload.
#[derive(Clone, Debug, Default)]
pub(super) struct Series {
    pub(super) subject: Vec<LoadResult>,
    pub(super) baseline: Vec<LoadResult>,
}

pub(super) struct Table {
    saved: SavedTable,
}

impl Table {
    pub(super) fn new(subject: &str, baseline: &str) -> Self {
        let text = header(1, &["measure", subject, baseline, "ratio", "goal", "result"]);
        Self { saved: SavedTable { systems: [subject, baseline].map(str::to_owned), ..text.into() } }
    }

    /// Puts the description of the run above the rows.
    pub(super) fn finish(self, size: f64, description: &str) -> SavedTable {
        SavedTable { text: format!("{description}\n\n{}", self.saved.text), size, ..self.saved }
    }

    /// Adds a row with a figure for each round.
    pub(super) fn row(&mut self, title: &str, subject: &[f64], baseline: &[f64], goal: Option<Goal>) {
        let [dividend, divisor] = [subject, baseline].map(|rounds| median(rounds.iter().copied()));
        let ratio = (divisor > 0.0).then(|| dividend / divisor);
        let verdict = |is_met: bool| if is_met { "met" } else { "**missed**" };
        let (goal, result) = match goal {
            None => (String::new(), Some("")),
            Some(Goal::RatioAtLeast(min)) => (format!("at least {min} x"), ratio.map(|ratio| verdict(ratio >= min))),
            Some(Goal::RatioAtMost(max)) => (format!("at most {max} x"), ratio.map(|ratio| verdict(ratio <= max))),
            Some(Goal::AtMost(max)) => (format!("at most {}", number(max)), Some(verdict(most(subject) <= max))),
        };
        let result = result.filter(|_| !subject.is_empty()).unwrap_or(NOT_MEASURED);
        let ratio = ratio.map(|ratio| format!("{ratio:.2} x")).unwrap_or_default();
        line(
            &mut self.saved.text,
            &[title, &spread(subject, number), &spread(baseline, number), &ratio, &goal, result],
        );
        // JSON cannot hold the cost per operation of a round in which every operation failed.
        let finite = |rounds: &[f64]| rounds.iter().copied().filter(|figure| figure.is_finite()).collect();
        self.saved.figures.insert(title.to_owned(), [subject, baseline].map(finite));
    }

    /// Adds a row with one figure of a workload.
    pub(super) fn compare(&mut self, title: &str, series: &Series, figure: fn(&LoadResult) -> f64, goal: Option<Goal>) {
        let [subject, baseline] =
            [&series.subject, &series.baseline].map(|rounds| rounds.iter().map(figure).collect::<Vec<_>>());
        self.row(title, &subject, &baseline, goal);
    }

    /// Adds the total of failed requests, which a median would hide.
    pub(super) fn failures(&mut self, all: &[Series]) {
        let total = |side: fn(&Series) -> &Vec<LoadResult>| {
            all.iter().flat_map(side).map(|round| round.errors).reduce(|sum, errors| sum + errors)
        };
        let (subject, baseline) = (total(|series| &series.subject), total(|series| &series.baseline));
        self.row("failed requests", subject.as_slice(), baseline.as_slice(), Some(Goal::AtMost(0.0)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(subject: &[f64], baseline: &[f64], goal: Goal) -> String {
        let mut table = Table { saved: SavedTable::default() };
        table.row("x", subject, baseline, Some(goal));
        table.saved.text
    }

    #[test]
    fn a_ratio_compares_medians_and_is_shown_with_the_spread() {
        let text = row(&[9000.0, 12.34, 2000.0], &[1000.0], Goal::RatioAtLeast(2.0));
        assert_eq!(text, "| x | 2,000 (12.3 to 9,000) | 1,000 | 2.00 x | at least 2 x | met |\n");
        assert!(row(&[1999.0], &[1000.0], Goal::RatioAtLeast(2.0)).contains("missed"));
        assert!(row(&[1.0], &[2.0], Goal::RatioAtMost(0.5)).contains("| met |"));
        assert!(row(&[1.1], &[2.0], Goal::RatioAtMost(0.5)).contains("missed"));
    }

    #[test]
    fn a_goal_without_its_figures_is_not_measured() {
        assert!(row(&[1.0], &[], Goal::RatioAtMost(1.0)).contains(NOT_MEASURED));
        assert!(row(&[], &[], Goal::AtMost(1.0)).contains(NOT_MEASURED));
    }

    #[test]
    fn one_bad_round_misses_an_absolute_goal() {
        assert!(row(&[1.0, 1.0, 3.0], &[], Goal::AtMost(2.0)).contains("missed"));
        let subject = [0.0, 0.0, 7.0].map(|errors| LoadResult { errors, ..LoadResult::default() }).to_vec();
        let mut table = Table::new("kv", "etcd");
        table.failures(&[Series { subject, baseline: vec![LoadResult::default()] }]);
        assert!(
            table.saved.text.ends_with("| failed requests | 7 | 0 |  | at most 0 | **missed** |\n"),
            "{}",
            table.saved.text
        );
    }
}
