//! The value of `--resume-token`: hexadecimal numbers between dots.

use std::fmt;
use std::str::FromStr;

use super::destination::Identity;

/// What a resumed run must find unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ResumeToken {
    pub(crate) keyspace: Identity,
    /// The line at which the first run began.
    pub(super) first_line: u64,
    /// The `--from-line` that the token belongs to. `None` with `--from-key`, whose token covers the rest of the source.
    pub(super) end_line: Option<u64>,
    /// A hash of the entries between the two lines.
    pub(super) digest: u64,
}

impl fmt::Display for ResumeToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { keyspace: Identity { cluster, id, generation }, first_line, end_line, digest } = *self;
        let optional = |number: Option<u64>| number.map(|number| format!("{number:x}")).unwrap_or_default();
        write!(f, "{cluster:x}.{id:x}.{}.{first_line:x}.{}.{digest:016x}", optional(generation), optional(end_line))
    }
}

impl FromStr for ResumeToken {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const INVALID: &str = "copy the whole token from the hint of the interrupted command";
        let number = |part: &str| (!part.is_empty()).then(|| u64::from_str_radix(part, 16)).transpose();
        let numbers = text.split('.').map(number).collect::<Result<Vec<_>, _>>().map_err(|_| INVALID)?;
        let &[Some(cluster), Some(id), generation, Some(first_line), end_line, Some(digest)] = numbers.as_slice()
        else {
            return Err(INVALID);
        };
        let keyspace = Identity { cluster, id: id.try_into().map_err(|_| INVALID)?, generation };
        Ok(Self { keyspace, first_line, end_line, digest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_keeps_its_printed_form() {
        for text in ["9f86d081.3.1a2b.1.1001.00000000000000ff", "1.3..32..0123456789abcdef"] {
            assert_eq!(text.parse::<ResumeToken>().unwrap().to_string(), text);
        }
        for text in ["", "1.3.1.1.1", "1.3.1.1.1.", "1.3.1.1.1.x", "1.100000000.1.1.1.1", "1.3.1.1.1.1.1"] {
            assert!(text.parse::<ResumeToken>().is_err(), "{text}");
        }
    }
}
