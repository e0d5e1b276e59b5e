//! Reads certificates and private keys from files as tools and editors save them.
//!
//! PEM may be UTF-8 or UTF-16, with byte-order marks, any line ends, indentation, and text or other blocks around the
//! wanted ones. A single certificate or key may also be DER. Other formats are refused by name, with the command that
//! converts them.
//!
//! Not here: whether a key belongs to a certificate (acceptor).

use base64::Engine as _;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

const BEGIN: &str = "-----BEGIN ";
const CERTIFICATE_LABEL: &str = "CERTIFICATE";
const KEY_LABELS: [&str; 3] = ["PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY"];
const ENCRYPTED_KEY_LABEL: &str = "ENCRYPTED PRIVATE KEY";

/// The header of an encrypted key in OpenSSL's traditional format (RFC 1421).
const ENCRYPTED_HEADER: &str = "Proc-Type: 4,ENCRYPTED";

/// Why a file yields no certificate or key. The text continues a sentence that names the file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    /// The private key needs a passphrase.
    #[error("it is encrypted with a passphrase; decrypt it with `openssl pkey -in FILE -out NEW`")]
    Encrypted,
    /// A `.p12` or `.pfx` file.
    #[error("it is a PKCS#12 archive; convert it to PEM with `openssl pkcs12 -in FILE -nodes -out NEW`")]
    Pkcs12,
    /// A `.jks` file.
    #[error("it is a Java keystore; convert it to PKCS#12 with `keytool -importkeystore`, and that to PEM")]
    JavaKeystore,
    /// The block with this label cannot be decoded.
    #[error("its {0} block is damaged or truncated")]
    Damaged(String),
    /// The file holds only blocks of other kinds.
    #[error("it holds a {found} block, but no {wanted} block")]
    WrongKind {
        /// The label of its first block.
        found: String,
        /// The expected label.
        wanted: &'static str,
    },
    /// The file is in no known format.
    #[error("it holds no key as PEM (-----BEGIN PRIVATE KEY-----) or DER")]
    NoKey,
}

/// The certificates in a file, in its order. Empty if the file is in no known format.
///
/// # Errors
/// If a certificate is damaged, or the file is recognisably something else.
pub fn certificates(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let blocks = Block::all(file);
    let Some(first) = blocks.first() else {
        refuse_archive(file)?;
        let is_der = x509_parser::parse_x509_certificate(file).is_ok_and(|(rest, _)| rest.is_empty());
        return Ok(Vec::from_iter(is_der.then(|| CertificateDer::from(file.to_vec()))));
    };
    let wanted = blocks.iter().filter(|block| block.label == CERTIFICATE_LABEL);
    let certificates: Vec<CertificateDer<'static>> = wanted.map(Block::decode).collect::<Result<_, _>>()?;
    if certificates.is_empty() {
        return Err(PemError::WrongKind { found: first.label.clone(), wanted: CERTIFICATE_LABEL });
    }
    Ok(certificates)
}

/// The first unencrypted private key in a file: PKCS#8, PKCS#1 or SEC1.
///
/// # Errors
/// If there is none, with what the file holds instead.
pub fn private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    let blocks = Block::all(file);
    let Some(first) = blocks.first() else {
        refuse_archive(file)?;
        // EncryptedPrivateKeyInfo (RFC 5958) begins with the identifier of an algorithm of PKCS#5 or PKCS#12.
        if let Some([0x06, _, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x05 | 0x0c, ..]) =
            sequence_content(file).and_then(sequence_content)
        {
            return Err(PemError::Encrypted);
        }
        return PrivateKeyDer::try_from(file).map(|key| key.clone_key()).map_err(|_| PemError::NoKey);
    };
    match blocks.iter().find(|block| KEY_LABELS.contains(&block.label.as_str()) && !block.is_encrypted()) {
        Some(key) => key.decode(),
        None if blocks.iter().any(Block::is_encrypted) => Err(PemError::Encrypted),
        None => Err(PemError::WrongKind { found: first.label.clone(), wanted: "PRIVATE KEY" }),
    }
}

/// A certificate as PEM.
#[must_use]
pub fn encode(certificate: &CertificateDer<'_>) -> String {
    let text = base64::engine::general_purpose::STANDARD.encode(certificate);
    let lines = text.as_bytes().chunks(64).map(|line| format!("{}\n", String::from_utf8_lossy(line)));
    format!("-----BEGIN CERTIFICATE-----\n{}-----END CERTIFICATE-----\n", lines.collect::<String>())
}

/// The text of a file in UTF-8 or, as Windows PowerShell redirects it, in UTF-16; without byte-order marks.
#[must_use]
pub fn text(file: &[u8]) -> String {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = file.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units)
    };
    let text = match file {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => utf16(u16::from_be_bytes),
        _ => String::from_utf8_lossy(file).into_owned(),
    };
    text.replace('\u{feff}', "")
}

/// The text from one `BEGIN` line up to the next.
struct Block {
    label: String,
    text: String,
}

impl Block {
    fn all(file: &[u8]) -> Vec<Self> {
        // `cat` joins two lines if a file does not end with a line break.
        let text = text(file).replace("----------BEGIN ", "-----\n-----BEGIN ");
        let mut blocks: Vec<Self> = Vec::new();
        for line in text.split(['\n', '\r']).map(str::trim) {
            if let Some(label) = line.strip_prefix(BEGIN) {
                // Errors show the label, and a key without line breaks follows it on the same line.
                let label = label.chars().take_while(|letter| letter.is_ascii_alphanumeric() || *letter == ' ');
                blocks.push(Self { label: label.collect(), text: String::new() });
            }
            if let Some(block) = blocks.last_mut() {
                block.text.push_str(line);
                block.text.push('\n');
            }
        }
        blocks
    }

    fn is_encrypted(&self) -> bool {
        self.label == ENCRYPTED_KEY_LABEL || self.text.contains(ENCRYPTED_HEADER)
    }

    fn decode<T: PemObject>(&self) -> Result<T, PemError> {
        T::from_pem_slice(self.text.as_bytes()).map_err(|_| PemError::Damaged(self.label.clone()))
    }
}

fn refuse_archive(file: &[u8]) -> Result<(), PemError> {
    // A PFX (RFC 7292) begins with its version, the integer 3.
    if sequence_content(file).is_some_and(|content| content.starts_with(&[0x02, 0x01, 0x03])) {
        return Err(PemError::Pkcs12);
    }
    if file.starts_with(&[0xfe, 0xed, 0xfe, 0xed]) { Err(PemError::JavaKeystore) } else { Ok(()) }
}

/// Returns the bytes after the tag and length of an ASN.1 sequence.
fn sequence_content(bytes: &[u8]) -> Option<&[u8]> {
    let [0x30, length, rest @ ..] = bytes else { return None };
    rest.get(usize::from(length.saturating_sub(0x80))..)
}

#[cfg(test)]
mod tests;
