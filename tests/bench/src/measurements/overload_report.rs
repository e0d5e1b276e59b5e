//! Checks the overload benchmark against its goals, and formats its tables and its chart for docs/limits.md.
//!
//! Not here: measuring (overload).

use std::fmt::Write as _;

use crate::markdown::{header, line, with_range};
use crate::record::overload::{Overload, Phase, Second};
use crate::record::whole;

/// Throughput is judged over this many seconds, because a single second depends on where a flush falls.
const WINDOW_SECONDS: usize = 5;
const THROUGHPUT_SHARE_MIN: f64 = 0.8;
/// Latency is normal if no put fails and p99 is at most this multiple of the first phase's.
const NORMAL_LATENCY_FACTOR: f64 = 2.0;
const RECOVERY_SECONDS_MAX: usize = 5;
/// A phase proves nothing unless the generator offered this share of its target rate.
const OFFERED_SHARE_MIN: f64 = 0.95;

const WIDTH: f64 = 860.0;
const HEIGHT: f64 = 470.0;
const LEFT: f64 = 70.0;
const RIGHT: f64 = WIDTH - 24.0;
/// The top of the throughput axis, as a multiple of the capacity. Higher offered rates are stated in the labels.
const RATE_AXIS_FACTOR: f64 = 2.5;
/// The clients' default timeout.
const LATENCY_AXIS_MS: f64 = 5000.0;

fn mean(seconds: &[Second], count: fn(&Second) -> u64) -> f64 {
    seconds.iter().map(count).sum::<u64>() as f64 / seconds.len().max(1) as f64
}

fn offered(phase: &Phase) -> f64 {
    mean(&phase.seconds, |second| second.offered)
}

/// Returns the lowest throughput under overload, as a share of the highest throughput before it.
fn lowest_share(results: &Overload) -> f64 {
    let overloaded = results.phases.iter().filter(|phase| phase.factor >= 1.0);
    let windows = overloaded.flat_map(|phase| phase.seconds.chunks(WINDOW_SECONDS));
    let mut peak = 1.0_f64;
    let shares = windows.map(|window| {
        let rate = mean(window, |second| second.completed);
        peak = peak.max(rate);
        rate / peak
    });
    shares.fold(1.0, f64::min)
}

/// Returns the seconds from the drop until a whole window of normal latency begins, or `None` if none does.
fn recovery_seconds(results: &Overload) -> Option<usize> {
    let limit_ms = results.phases.first()?.p99_ms * NORMAL_LATENCY_FACTOR;
    let is_normal = |second: &Second| second.offered > 0 && second.failed == 0 && second.p99_ms <= limit_ms;
    results.phases.last()?.seconds.windows(WINDOW_SECONDS).position(|window| window.iter().all(is_normal))
}

/// Returns the tables of the phases and of the goals.
pub(crate) fn tables(results: &Overload) -> String {
    let mut text = format!(
        "With {} cores per node, the capacity was {} puts of {} bytes per second.\n\n",
        results.cores,
        whole(results.capacity),
        whole(results.value_bytes as f64)
    );
    text += &header(1, &["load", "offered/s", "completed/s", "failed/s", "median, ms", "p99, ms"]);
    for phase in &results.phases {
        let show: fn(f64) -> String = |figure| if figure > 0.0 { whole(figure) } else { "0".to_owned() };
        let rate = |count: fn(&Second) -> u64| {
            let windows: Vec<f64> = phase.seconds.chunks(WINDOW_SECONDS).map(|window| mean(window, count)).collect();
            with_range(show(mean(&phase.seconds, count)), &windows, show)
        };
        let p99_ms: Vec<f64> = phase.seconds.iter().map(|second| second.p99_ms).filter(|ms| *ms > 0.0).collect();
        let cells = [
            format!("{} x capacity", phase.factor),
            show(offered(phase)),
            rate(|second| second.completed),
            rate(|second| second.failed),
            whole(phase.p50_ms),
            with_range(whole(phase.p99_ms), &p99_ms, whole),
        ];
        line(&mut text, &cells);
    }
    text += &format!(
        "\nThe ranges are within one run: over windows of {WINDOW_SECONDS} s for rates, and of 1 s for p99.\n\n"
    );
    text += &header(3, &["goal", "measured", "result"]);
    let mut goal = |goal: String, measured: String, is_met: bool| {
        line(&mut text, &[goal.as_str(), measured.as_str(), if is_met { "met" } else { "**missed**" }]);
    };
    let highest = results.phases.iter().map(offered).fold(0.0, f64::max) / results.capacity;
    goal(
        "the generator offers each phase's load".to_owned(),
        format!("up to {highest:.1} x capacity"),
        results.phases.iter().all(|phase| offered(phase) >= OFFERED_SHARE_MIN * phase.factor * results.capacity),
    );
    let share = lowest_share(results);
    goal(
        format!("completed puts stay above {THROUGHPUT_SHARE_MIN} of their peak, in windows of {WINDOW_SECONDS} s"),
        format!("at least {share:.2}"),
        share >= THROUGHPUT_SHARE_MIN,
    );
    let recovery = recovery_seconds(results);
    goal(
        format!(
            "within {RECOVERY_SECONDS_MAX} s after the drop, no put fails and p99 is at most \
             {NORMAL_LATENCY_FACTOR} x that of the first phase"
        ),
        recovery.map_or_else(|| "not until the end".to_owned(), |seconds| format!("after {seconds} s")),
        recovery.is_some_and(|seconds| seconds <= RECOVERY_SECONDS_MAX),
    );
    text
}

/// Returns the chart's link and the tables.
pub(crate) fn section(results: &Overload) -> String {
    format!("![Offered and completed puts, and their latency, over time](images/overload.svg)\n\n{}", tables(results))
}

/// One of the chart's two plots, which share the time axis.
struct Plot {
    top: f64,
    bottom: f64,
    /// The value at the top. Higher values are cut off.
    value_max: f64,
    pixels_per_second: f64,
}

impl Plot {
    fn x(&self, second: f64) -> f64 {
        LEFT + second * self.pixels_per_second
    }

    fn y(&self, value: f64) -> f64 {
        self.bottom - (value / self.value_max).min(1.0) * (self.bottom - self.top)
    }

    fn grid_line(&self, body: &mut String, value: f64, label: &str) {
        let y = self.y(value);
        // Writing to a string cannot fail.
        let _ = writeln!(
            body,
            r#"  <path class="grid" d="M{LEFT} {y:.1}H{RIGHT}"/><text class="figure" x="{}" y="{:.1}" text-anchor="end">{label}</text>"#,
            LEFT - 8.0,
            y + 4.0
        );
    }

    /// Draws one value per second.
    fn curve(&self, body: &mut String, class: &str, values: impl Iterator<Item = f64>) {
        let points = (0_u32..).zip(values).map(|(second, value)| (self.x(f64::from(second) + 0.5), self.y(value)));
        let points: Vec<String> = points.map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
        let _ = writeln!(body, r#"  <polyline class="{class}" points="{}"/>"#, points.join(" "));
    }
}

/// Returns the chart. Its white background keeps it readable on dark pages.
pub(crate) fn svg(results: &Overload) -> String {
    let seconds = || results.phases.iter().flat_map(|phase| &phase.seconds);
    let pixels_per_second = (RIGHT - LEFT) / seconds().count().max(1) as f64;
    let rates = Plot { top: 88.0, bottom: 268.0, value_max: RATE_AXIS_FACTOR * results.capacity, pixels_per_second };
    let latencies = Plot { top: 324.0, bottom: 434.0, value_max: LATENCY_AXIS_MS, pixels_per_second };
    let mut body = String::new();
    let mut start = 0.0;
    for phase in &results.phases {
        let end = start + phase.seconds.len() as f64;
        let [x, middle] = [end, f64::midpoint(start, end)].map(|second| rates.x(second));
        let _ = writeln!(
            body,
            r#"  <text x="{middle:.1}" y="60" text-anchor="middle">{factor} x capacity</text><text class="figure" x="{middle:.1}" y="77" text-anchor="middle">{offered} offered</text>
  <path class="grid" d="M{x:.1} {}V{}M{x:.1} {}V{}"/><text class="figure" x="{x:.1}" y="{}" text-anchor="middle">{end} s</text>"#,
            rates.top,
            rates.bottom,
            latencies.top,
            latencies.bottom,
            latencies.bottom + 18.0,
            factor = phase.factor,
            offered = whole(offered(phase)),
        );
        start = end;
    }
    rates.grid_line(&mut body, 0.0, "0");
    for rate in [results.capacity, 2.0 * results.capacity] {
        rates.grid_line(&mut body, rate, &whole(rate));
    }
    for ms in [0.0, LATENCY_AXIS_MS / 2.0, LATENCY_AXIS_MS] {
        latencies.grid_line(&mut body, ms, &format!("{} s", ms / 1e3));
    }
    rates.curve(&mut body, "offered", seconds().map(|second| second.offered as f64));
    rates.curve(&mut body, "kv", seconds().map(|second| second.completed as f64));
    // A second in which every put failed is drawn at the timeout.
    let p99_ms = |second: &Second| if second.failed < second.offered { second.p99_ms } else { LATENCY_AXIS_MS };
    latencies.curve(&mut body, "kv", seconds().map(p99_ms));
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" font-family="ui-sans-serif, Helvetica, Arial, sans-serif" font-size="13" role="img" aria-label="Offered and completed puts per second, and their latency, at up to ten times the capacity">
  <style>.kv,.offered{{fill:none;stroke-width:2;stroke-linejoin:round}}.kv{{stroke:#4f46e5}}.offered{{stroke:#94a3b8}}.grid{{stroke:#e2e8f0}}.figure{{fill:#475569;font-size:12px}}</style>
  <rect width="{WIDTH}" height="{HEIGHT}" rx="8" fill="#ffffff"/>
  <text x="16" y="30" font-weight="600">Puts per second, three nodes with {cores} cores each</text>
  <path class="kv" d="M520 25h18"/><text x="544" y="30">completed</text>
  <path class="offered" d="M630 25h18"/><text x="654" y="30">offered, cut off at the top</text>
  <text x="16" y="306" font-weight="600">p99 latency of the puts that succeeded</text>
{body}</svg>
"##,
        cores = results.cores,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A run with a capacity of 100 and these completions per window at ten times that. After the drop, puts are slow
    /// for `slow_seconds`.
    fn run(completed: [u64; 3], slow_seconds: usize) -> Overload {
        let normal = Second { offered: 50, failed: 0, p99_ms: 10.0, completed: 50 };
        let phase = |factor, seconds| Phase { factor, p50_ms: 5.0, p99_ms: 10.0, seconds };
        let overloaded = completed.map(|completed| [Second { offered: 1000, completed, ..normal }; WINDOW_SECONDS]);
        let mut after = vec![normal; 12];
        after[..slow_seconds].fill(Second { p99_ms: 21.0, ..normal });
        let phases = vec![phase(0.5, vec![normal; 5]), phase(10.0, overloaded.concat()), phase(0.5, after)];
        Overload { cores: 0.1, value_bytes: 4096, capacity: 100.0, phases }
    }

    #[test]
    fn throughput_is_compared_with_the_peak_before_it() {
        assert_eq!(lowest_share(&run([50, 100, 80], 0)), 0.8);
        assert_eq!(lowest_share(&run([0, 0, 0], 0)), 0.0);
        assert!(!tables(&run([50, 100, 80], 5)).contains("missed"));
        assert!(tables(&run([100, 79, 100], 0)).contains("| at least 0.79 | **missed** |"));
    }

    #[test]
    fn recovery_needs_a_whole_window_without_slow_or_failed_puts() {
        assert!(tables(&run([100; 3], 6)).contains("| after 6 s | **missed** |"));
        assert_eq!(recovery_seconds(&run([100; 3], 8)), None);
        let mut results = run([100; 3], 0);
        results.phases[2].seconds[3].failed = 1;
        assert_eq!(recovery_seconds(&results), Some(4));
    }

    #[test]
    fn a_generator_that_falls_behind_misses_a_goal() {
        let results = Overload { capacity: 110.0, ..run([100; 3], 0) };
        assert!(tables(&results).contains("| up to 9.1 x capacity | **missed** |"));
    }
}
