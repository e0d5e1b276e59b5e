use super::*;
use crate::tls::Certified;
use crate::tls::connector::Trust;

/// A file of `tests/files/generate.sh`.
fn file(name: &str) -> Vec<u8> {
    std::fs::read(format!("{}/tests/files/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

fn file_text(name: &str) -> String {
    String::from_utf8(file(name)).unwrap()
}

/// The same PEM, as editors, shells and configuration files leave it.
fn variants(pem: &str) -> Vec<Vec<u8>> {
    let windows = format!("\u{feff}{}", pem.replace('\n', "\r\n"));
    vec![
        pem.into(),
        pem.trim_end().into(),
        pem.replace('\n', "\r").into(),
        format!("    {}", pem.replace('\n', " \n    ")).into(),
        [&b"subject=CN = caf\xe9\n\n"[..], pem.as_bytes(), b"the end"].concat(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        pem.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.into(),
    ]
}

#[test]
fn certificates_and_keys_are_read_however_they_were_saved() {
    let expected = [CertificateDer::from(file("certificate.der"))];
    let others = ["certificate.der", "from-archive.pem"].map(file);
    for certificate in variants(&file_text("certificate.pem")).into_iter().chain(others) {
        assert_eq!(certificates(&certificate).unwrap(), expected, "{}", certificate.escape_ascii());
        assert!(Trust::roots(&certificate).is_ok());
    }
    let others = ["pkcs8.der", "sec1.key", "from-archive.pem"].map(file);
    for key in variants(&file_text("pkcs8.key")).into_iter().chain(others) {
        assert!(Certified::from_pem(&file("certificate.pem"), &key).is_ok(), "{}", key.escape_ascii());
    }
    assert_eq!(encode(&expected[0]), file_text("certificate.pem"));
}

#[test]
fn concatenated_files_keep_every_certificate_that_is_not_commented_out() {
    let pem = file_text("certificate.pem");
    let count = |text: String| certificates(text.as_bytes()).unwrap().len();
    assert_eq!(count(format!("{}{pem}", pem.trim_end())), 2);
    assert_eq!(count(format!("\u{feff}{pem}\u{feff}{pem}")), 2);
    assert_eq!(count(format!("{}{pem}", file_text("encrypted-traditional.key"))), 1);
    assert_eq!(count(format!("# {}\n{pem}", pem.replace('\n', "\n# "))), 1);
}

#[test]
fn an_encrypted_key_is_refused_as_encrypted() {
    let certificate = file("certificate.pem");
    let mut keys = vec![file("encrypted.der")];
    for pem in ["encrypted.key", "encrypted-traditional.key"].map(file_text) {
        keys.extend(variants(&pem));
        keys.push([&certificate[..], pem.as_bytes()].concat());
    }
    for key in keys {
        let error = Certified::from_pem(&certificate, &key).unwrap_err().to_string();
        assert!(error.contains("encrypted with a passphrase"), "{error}: {}", key.escape_ascii());
    }
}

#[test]
fn an_error_names_the_kind_of_file_that_was_given_instead() {
    let (certificate, key) = (file("certificate.pem"), file("pkcs8.key"));
    let cases: [(&[u8], &[u8], &str); 8] = [
        (&file("archive.p12"), &key, "PKCS#12"),
        (&certificate, &file("archive.p12"), "PKCS#12"),
        (b"\xfe\xed\xfe\xed\0\0\0\x02", &key, "Java keystore"),
        (&key, &certificate, "holds a PRIVATE KEY block, but no CERTIFICATE block"),
        (&certificate, &certificate, "holds a CERTIFICATE block, but no PRIVATE KEY block"),
        (&certificate, &file("certificate.der"), "holds no key"),
        (&certificate[..200], &key, "CERTIFICATE block is damaged"),
        (&file("version-1.pem"), &key, "X.509 version 1"),
    ];
    for (chain, key, cause) in cases {
        let error = Certified::from_pem(chain, key).unwrap_err().to_string();
        assert!(error.contains(cause), "{cause}: {error}");
    }
    assert!(Trust::roots(&file("archive.p12")).unwrap_err().to_string().contains("PKCS#12"));
    let on_one_line = file_text("pkcs8.key").replace('\n', " ");
    assert_eq!(private_key(on_one_line.as_bytes()).unwrap_err(), PemError::Damaged("PRIVATE KEY".into()));
}

#[test]
fn no_truncated_file_causes_a_panic() {
    for whole in ["certificate.der", "pkcs8.der", "encrypted.der", "archive.p12", "from-archive.pem"].map(file) {
        for length in 0..whole.len() {
            let _ = (certificates(&whole[..length]), private_key(&whole[..length]));
        }
    }
}
