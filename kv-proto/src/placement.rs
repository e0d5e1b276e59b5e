//! The valid values of a node's zone and weight, for kvctl, the node's settings and the catalog.
//!
//! Users write a weight as a factor, such as 0.5. Requests and the catalog hold it in percent.
//!
//! Not here: placing replicas (kv-node, catalog).

/// Maximum node weight, in percent.
pub const WEIGHT_MAX: u32 = 10_000;

/// Maximum length of a zone's name.
const ZONE_BYTES_MAX: usize = 64;

/// Returns why a zone name is invalid, if it is.
#[must_use]
pub fn zone_error(zone: &str) -> Option<String> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    let is_valid = zone.len() <= ZONE_BYTES_MAX && zone.bytes().all(allowed);
    (!is_valid).then(|| format!("must be at most {ZONE_BYTES_MAX} characters from a-z, A-Z, 0-9, '-', '_' and '.'"))
}

/// Converts a weight in percent to a factor.
#[must_use]
pub fn weight_factor(percent: u32) -> f64 {
    f64::from(percent) / 100.0
}

/// Parses a weight factor and returns it in percent.
pub fn parse_weight(text: &str) -> Result<u32, String> {
    let factor: f64 = text.parse().map_err(|_| "it is not a number".to_owned())?;
    if !(weight_factor(1)..=weight_factor(WEIGHT_MAX)).contains(&factor) {
        return Err("must be between 0.01 and 100".to_owned());
    }
    let percent = (100.0 * factor).round() as u32;
    if weight_factor(percent) != factor {
        return Err("must have at most two decimals".to_owned());
    }
    Ok(percent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_weight_parses_from_its_decimal_form() {
        for percent in 1..=WEIGHT_MAX {
            assert_eq!(parse_weight(&format!("{}.{:02}", percent / 100, percent % 100)), Ok(percent));
        }
        for text in ["", "0", "-1", "0.005", "1.234", "100.01", "NaN", "inf"] {
            assert!(parse_weight(text).is_err(), "{text}");
        }
    }
}
