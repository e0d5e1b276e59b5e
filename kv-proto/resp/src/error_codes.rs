//! Classifies Redis errors by their code, the first word of the error. Codes are part of the protocol; the text that
//! follows may change between releases.

/// Returns the code of an error, such as `WRONGTYPE`, or `None` if no text follows it.
#[must_use]
pub fn error_code(error: &str) -> Option<&str> {
    error.split_once(' ').map(|(code, _)| code)
}

/// Returns whether an error means that the command changed nothing and may succeed if it is sent again.
#[must_use]
pub fn is_temporary_error(error: &str) -> bool {
    matches!(error_code(error), Some("LOADING" | "TRYAGAIN"))
}
