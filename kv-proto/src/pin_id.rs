//! The text form of a snapshot's pin id. Releasing an unknown pin succeeds, so the prefix keeps a user from passing the
//! snapshot's timestamp by mistake.

const PREFIX: &str = "pin-";
const DIGITS: usize = 16;

/// Formats a pin id.
#[must_use]
pub fn format(id: u64) -> String {
    format!("{PREFIX}{id:0DIGITS$x}")
}

/// Parses the output of [`format()`].
///
/// # Errors
/// For any other text.
pub fn parse(text: &str) -> Result<u64, &'static str> {
    let digits = text.strip_prefix(PREFIX).filter(|digits| digits.len() == DIGITS);
    let id = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()).filter(|id| *id != 0);
    id.ok_or("must be the pin that was returned with the snapshot, such as pin-3f9c01d27a6e84b5")
}
