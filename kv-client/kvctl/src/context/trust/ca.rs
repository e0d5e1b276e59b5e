//! The value of `--tls-ca`: fingerprints, certificates, or the path of a file with either.

use std::fs;
use std::path::Path;

use kv_client::tls::pem;

use crate::io::exit::Failure;

const FINGERPRINT_PREFIX: &str = "sha256:";

/// Resolves the value to fingerprints or plain PEM. A login saves this text, because files may move.
pub(super) fn resolve(value: &str) -> Result<String, Failure> {
    if value.len() == 64 && value.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Ok(format!("{FINGERPRINT_PREFIX}{value}"));
    }
    let path = Path::new(value);
    let is_inline = value.trim_start().starts_with(FINGERPRINT_PREFIX) || value.contains("-----BEGIN ");
    let bytes = if is_inline {
        Vec::from(value)
    } else {
        fs::read(path).map_err(|error| Failure::local("read", path, &error))?
    };
    let certificates = pem::certificates(&bytes)
        .map_err(|error| Failure::usage(format!("--tls-ca {value} cannot be read: {error}")))?;
    if certificates.is_empty() {
        return Ok(pem::text(&bytes).trim().to_owned());
    }
    Ok(certificates.iter().map(pem::encode).collect())
}

/// Returns whether `--tls-ca` is absent, or trusts exactly what a login has saved.
pub(super) fn agrees(option: Option<&str>, saved: Option<&str>) -> bool {
    let Some(option) = option.filter(|option| !option.is_empty()) else { return true };
    // Reading a pipe here would leave nothing for the connection.
    let is_pipe = fs::metadata(option).is_ok_and(|metadata| !metadata.is_file());
    let resolved = |value: &str| resolve(value).ok();
    !is_pipe && saved.and_then(resolved).is_some_and(|saved| resolved(option) == Some(saved))
}
