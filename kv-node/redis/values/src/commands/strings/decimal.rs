//! Decimal addition for INCRBYFLOAT and HINCRBYFLOAT.
//!
//! Redis adds with more precision than it prints, so 0.1 + 0.2 gives 0.3. To match that, sums of up to 38 digits are
//! exact here, and larger ones fall back to `f64`.

use bytes::Bytes;

use crate::args::float;
use crate::errors::{NOT_FLOAT, Result, error};

/// The most digits printed after the decimal point.
const DECIMALS_MAX: u32 = 17;

/// Returns the sum, formatted without an exponent or trailing zeros.
pub(crate) fn sum(left: &[u8], right: &[u8]) -> Result<Bytes> {
    let rough = float(left).ok_or(NOT_FLOAT)? + float(right).ok_or(NOT_FLOAT)?;
    if !rough.is_finite() {
        return Err(error("ERR increment would produce NaN or Infinity"));
    }
    let text = exact_sum(left, right).unwrap_or_else(|| rough_text(rough));
    let text = if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { &text };
    Ok(Bytes::copy_from_slice(if text == "-0" { "0" } else { text }.as_bytes()))
}

fn exact_sum(left: &[u8], right: &[u8]) -> Option<String> {
    let left = digits(left)?;
    let right = digits(right)?;
    let decimals = u32::try_from(left.1.max(right.1).max(0)).ok()?;
    let scaled = |(digits, own): (i128, i64)| {
        digits.checked_mul(10_i128.checked_pow(u32::try_from(i64::from(decimals) - own).ok()?)?)
    };
    let sum = scaled(left)?.checked_add(scaled(right)?)?;
    let kept = decimals.min(DECIMALS_MAX);
    let dropped = 10_u128.checked_pow(decimals - kept)?;
    let one = 10_u128.pow(kept);
    let rounded = sum.unsigned_abs().checked_add(dropped / 2)? / dropped;
    let sign = if sum < 0 { "-" } else { "" };
    Some(format!("{sign}{}.{:0width$}", rounded / one, rounded % one, width = kept as usize))
}

/// Parses a number into its digits and its number of decimal places.
fn digits(text: &[u8]) -> Option<(i128, i64)> {
    let text = std::str::from_utf8(text).ok()?;
    let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let decimals = i64::try_from(fraction.len()).ok()? - i64::from(exponent.parse::<i32>().ok()?);
    Some(([whole, fraction].concat().parse().ok()?, decimals))
}

fn rough_text(number: f64) -> String {
    let shortest = number.to_string();
    let most = DECIMALS_MAX as usize;
    let fits = shortest.split_once('.').is_none_or(|(_, fraction)| fraction.len() <= most);
    if fits { shortest } else { format!("{number:.most$}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_use_decimal_arithmetic() {
        for (left, right, expected) in [
            ("0.1", "0.2", "0.3"),
            ("5.0e3", "+2E2", "5200"),
            ("-.5", "0.5", "0"),
            ("1000.1", "-2000.", "-999.9"),
            ("9223372036854775807", "1", "9223372036854775808"),
            ("0", "-1e-18", "0"),
            ("0", "6e-18", "0.00000000000000001"),
            ("0.1", "1e-300", "0.1"),
            ("1e40", "1", "10000000000000000000000000000000000000000"),
            ("0e2147483647", "0e-2147483648", "0"),
        ] {
            assert_eq!(sum(left.as_bytes(), right.as_bytes()), Ok(expected.into()), "{left} + {right}");
        }
    }
}
