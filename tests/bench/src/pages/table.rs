//! Formats the performance goals and their results for a terminal.
//!
//! Not here: the Markdown tables (page).

use crate::pages::goals::Goal;

/// Returns a line for each measured goal.
pub(crate) fn text(goals: &[Goal]) -> String {
    let width = |of: fn(&Goal) -> usize| goals.iter().map(of).max().unwrap_or(0);
    let what = width(|goal| goal.what.chars().count());
    let goal = width(|goal| goal.goal.chars().count());
    let line = |row: &Goal| {
        let met = if row.met == Some(true) { "met" } else { "MISSED" };
        format!("{:<what$}  {:<goal$}  {met:<7}  {}", row.what, row.goal, row.measured)
    };
    goals.iter().filter(|goal| goal.met.is_some()).map(line).collect::<Vec<_>>().join("\n")
}
