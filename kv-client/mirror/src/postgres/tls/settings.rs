//! libpq's TLS parameters, and the files that they name or that lie in `~/.postgresql`.
//!
//! Invariants: as in libpq, a root file that exists is used in every mode, so `require` then acts as `verify-ca`.
//!
//! Not here: the handshake (tls).

use std::fmt::Display;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kv_net::tls::pem;
use rustls::SupportedProtocolVersion;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use tokio_postgres::config::SslMode;

use super::certificate;
use super::chain::Trust;
use crate::postgres::error::{Result, TableError};
use crate::postgres::hosts::Host;
use crate::postgres::parameters::Parameters;

/// `sslmode`, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

const MODES: [(&str, Mode); 6] = [
    ("disable", Mode::Disable),
    ("allow", Mode::Allow),
    ("prefer", Mode::Prefer),
    ("require", Mode::Require),
    ("verify-ca", Mode::VerifyCa),
    ("verify-full", Mode::VerifyFull),
];

/// The names of TLS versions, with their minor numbers.
const VERSIONS: [(&str, u8); 4] = [("TLSv1", 0), ("TLSv1.1", 1), ("TLSv1.2", 2), ("TLSv1.3", 3)];

impl Mode {
    /// Returns tokio-postgres's mode for an attempt with TLS. Only `prefer` continues if the server offers none.
    pub(crate) fn negotiated(self) -> SslMode {
        match self {
            Self::Disable => SslMode::Disable,
            Self::Prefer => SslMode::Prefer,
            Self::Allow | Self::Require | Self::VerifyCa | Self::VerifyFull => SslMode::Require,
        }
    }
}

/// The TLS parameters of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) mode: Mode,
    /// `sslnegotiation=direct`.
    pub(crate) is_direct: bool,
    pub(super) sends_sni: bool,
    pub(super) versions: Vec<&'static SupportedProtocolVersion>,
    /// `sslrootcert=system`.
    trusts_system: bool,
    roots: Option<File>,
    crl: Option<File>,
    crl_directory: Option<File>,
    certificate: Option<File>,
    key: Option<File>,
}

/// A path that a parameter names, or its default.
#[derive(Clone, Debug)]
struct File {
    parameter: &'static str,
    path: PathBuf,
    is_default: bool,
}

/// The content of the files.
#[derive(Clone, Debug, Default)]
pub(crate) struct Files {
    /// None if the server's certificate is not verified.
    pub(super) trust: Option<Arc<Trust>>,
    /// Whether `trust` comes from a root file, not from the system.
    has_root_file: bool,
    /// The client certificate with its key.
    pub(super) identity: Option<Arc<CertifiedKey>>,
    /// One sentence for each file that is ignored.
    pub(crate) warnings: Vec<String>,
}

impl Files {
    /// Returns the parameter whose file was usable earlier and is not now.
    fn missing_since(&self, earlier: &Self) -> Option<&'static str> {
        let has_crls = |files: &Self| files.trust.as_ref().is_some_and(|trust| !trust.crls.is_empty());
        if earlier.has_root_file && !self.has_root_file {
            Some("sslrootcert")
        } else if has_crls(earlier) && !has_crls(self) {
            Some("sslcrl")
        } else {
            (earlier.identity.is_some() && self.identity.is_none()).then_some("sslcert")
        }
    }
}

impl Settings {
    pub(crate) fn read(parameters: &Parameters, hosts: &[Host]) -> Result<Self> {
        let trusts_system = parameters.get("sslrootcert") == Some("system");
        let default_mode = if trusts_system { Mode::VerifyFull } else { Mode::Prefer };
        let mode = parameters.choice("sslmode", &MODES)?.unwrap_or(default_mode);
        if trusts_system && mode != Mode::VerifyFull {
            let why = "sslrootcert=system needs sslmode=verify-full, because public CAs issue certificates to everyone";
            return Err(TableError::refused(why, "set sslmode=verify-full"));
        }
        let is_direct = parameters.choice("sslnegotiation", &[("postgres", false), ("direct", true)])? == Some(true);
        if is_direct && mode < Mode::Require {
            return Err(TableError::refused("sslnegotiation=direct needs TLS", "set sslmode=require or stronger"));
        }
        let oldest = parameters.choice("ssl_min_protocol_version", &VERSIONS)?.unwrap_or(0);
        let newest = parameters.choice("ssl_max_protocol_version", &VERSIONS)?.unwrap_or(u8::MAX);
        let allowed = [(3, &TLS13), (2, &TLS12)].into_iter().filter(|(minor, _)| (oldest..=newest).contains(minor));
        let versions: Vec<_> = allowed.map(|(_, version)| version).collect();
        if versions.is_empty() {
            let why = "ssl_min_protocol_version and ssl_max_protocol_version exclude all supported versions";
            return Err(TableError::refused(why, "allow TLSv1.2 or TLSv1.3"));
        }
        let named = |parameter| Some(File { parameter, path: parameters.get(parameter)?.into(), is_default: false });
        let default = |parameter, name: &str| {
            Some(File { parameter, path: parameters.in_home(".postgresql")?.join(name), is_default: true })
        };
        let file = |parameter, name| named(parameter).or_else(|| default(parameter, name));
        let sends_certificate = parameters.get("sslcertmode").is_none_or(|mode| !mode.eq_ignore_ascii_case("disable"));
        let crl_directory = named("sslcrldir");
        Ok(Self {
            mode: if hosts.iter().all(Host::is_socket) { Mode::Disable } else { mode },
            is_direct,
            sends_sni: parameters.get("sslsni").is_none_or(|value| value.starts_with('1')),
            versions,
            trusts_system,
            roots: file("sslrootcert", "root.crt").filter(|_| !trusts_system),
            crl: file("sslcrl", "root.crl").filter(|crl| !crl.is_default || crl_directory.is_none()),
            crl_directory,
            certificate: file("sslcert", "postgresql.crt").filter(|_| sends_certificate),
            key: file("sslkey", "postgresql.key"),
        })
    }

    /// Reads the files again. If one is now missing or unusable, as during its replacement, the first version stays in
    /// use, so that a running mirror neither ends nor verifies less. The only warning of the result is about that.
    pub(crate) fn reload(&self, first: &Files) -> Files {
        let cause = match self.load() {
            Ok(files) => match files.missing_since(first) {
                None => return Files { warnings: Vec::new(), ..files },
                Some(parameter) => format!("the file of {parameter} is missing or unusable"),
            },
            Err(error) => error.to_string(),
        };
        Files { warnings: vec![format!("the TLS files are used as they were at the start: {cause}")], ..first.clone() }
    }

    /// Reads the files as they are now.
    pub(crate) fn load(&self) -> Result<Files> {
        let mut warnings = Vec::new();
        if self.mode == Mode::Disable {
            return Ok(Files::default());
        }
        let own_trust = match self.load_root_file(&mut warnings) {
            // These modes accept even plain text, so an unverified connection is no weaker.
            Err(error) if self.mode < Mode::Require => {
                warnings.push(format!("the server's certificate is not verified: {error}"));
                None
            }
            loaded => loaded?,
        };
        let has_root_file = own_trust.is_some();
        let trust = if has_root_file { own_trust } else { self.load_system_trust(&mut warnings)? };
        let mut identity = None;
        if let Some(file) = existing(self.certificate.as_ref(), "no client certificate is sent", &mut warnings) {
            match load_identity(file, self.key.as_ref()) {
                Ok(loaded) => identity = Some(Arc::new(loaded)),
                // The default certificate may be meant for another server.
                Err(error) if file.is_default => warnings.push(format!("no client certificate is sent: {error}")),
                Err(error) => return Err(error),
            }
        }
        Ok(Files { trust: trust.map(Arc::new), has_root_file, identity, warnings })
    }

    fn load_root_file(&self, warnings: &mut Vec<String>) -> Result<Option<Trust>> {
        let must_verify = self.mode >= Mode::VerifyCa;
        let required = self.roots.as_ref().filter(|file| must_verify && !file.is_default);
        let unverified = "the server's certificate is not verified";
        let Some(file) = required.or_else(|| existing(self.roots.as_ref(), unverified, warnings)) else {
            return Ok(None);
        };
        Ok(Some(Trust { roots: file.read_certificates()?, crls: self.load_crls(warnings)? }))
    }

    /// Loads the trust that applies without a root file: the system's CAs if the mode verifies, and otherwise every
    /// certificate.
    fn load_system_trust(&self, warnings: &mut Vec<String>) -> Result<Option<Trust>> {
        for file in [&self.crl, &self.crl_directory].into_iter().flatten().filter(|file| !file.is_default) {
            warnings.push(format!("{} is ignored: it applies only with a file in sslrootcert", file.parameter));
        }
        if self.mode < Mode::VerifyCa {
            return Ok(None);
        }
        if self.mode == Mode::VerifyCa {
            let warning = "sslmode=verify-ca without sslrootcert accepts a certificate of any public CA for any host";
            warnings.push(format!("{warning}: set sslrootcert, or use verify-full"));
        }
        let roots = rustls_native_certs::load_native_certs().certs;
        if roots.is_empty() {
            let setting = if self.trusts_system { "sslrootcert=system" } else { "sslrootcert is not set" };
            let why = format!("{setting}, and the system has no CA certificates");
            return Err(TableError::refused(why, "name the CA's file in sslrootcert"));
        }
        Ok(Some(Trust { roots, crls: Vec::new() }))
    }

    fn load_crls(&self, warnings: &mut Vec<String>) -> Result<Vec<CertificateRevocationListDer<'static>>> {
        let mut crls = Vec::new();
        if let Some(file) = existing(self.crl.as_ref(), "its revocations are not checked", warnings) {
            crls = file.read_crls(&file.path)?;
        }
        if let Some(directory) = &self.crl_directory {
            for entry in fs::read_dir(&directory.path).map_err(|error| directory.refused(error))? {
                let path = entry.map_err(|error| directory.refused(error))?.path();
                // `openssl rehash` names the lists HASH.r0, HASH.r1 and so on.
                let number = path.extension().and_then(|extension| extension.to_str()?.strip_prefix('r'));
                if number.is_some_and(|number| number.parse::<u32>().is_ok()) {
                    crls.extend(directory.read_crls(&path)?);
                }
            }
            if crls.is_empty() {
                return Err(directory.refused("it has no revocation lists: run openssl rehash on it"));
            }
        }
        Ok(crls)
    }
}

impl File {
    fn refused(&self, cause: impl Display) -> TableError {
        TableError::refused(format!("{} {}: {cause}", self.parameter, self.path.display()), "")
    }

    /// At least one certificate.
    fn read_certificates(&self) -> Result<Vec<CertificateDer<'static>>> {
        let bytes = fs::read(&self.path).map_err(|error| self.refused(error))?;
        let certificates = pem::certificates(&bytes).map_err(|error| self.refused(error))?;
        if certificates.is_empty() { Err(self.refused("it holds no certificate")) } else { Ok(certificates) }
    }

    /// At least one revocation list, from this file or from a file in this directory.
    fn read_crls(&self, path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>> {
        let crls = CertificateRevocationListDer::pem_file_iter(path).and_then(Iterator::collect);
        let crls: Vec<_> = crls.map_err(|error| self.refused(error))?;
        if crls.is_empty() { Err(self.refused("it holds no revocation list in PEM")) } else { Ok(crls) }
    }
}

/// The file unless it is missing. libpq skips a missing file silently; here one that the user named gets a warning.
fn existing<'f>(file: Option<&'f File>, consequence: &str, warnings: &mut Vec<String>) -> Option<&'f File> {
    let file = file?;
    // A named file that cannot be examined is read anyway, which reports the cause.
    if file.path.try_exists().unwrap_or(!file.is_default) {
        return Some(file);
    }
    if !file.is_default {
        warnings.push(format!(
            "{} {} does not exist and is ignored: {consequence}",
            file.parameter,
            file.path.display()
        ));
    }
    None
}

fn load_identity(file: &File, key_file: Option<&File>) -> Result<CertifiedKey> {
    let chain = file.read_certificates()?;
    let key_file = key_file.ok_or_else(|| file.refused("sslkey is not set"))?;
    let key = any_supported_type(&read_key(key_file)?).map_err(|error| key_file.refused(error))?;
    // rustls' own comparison cannot parse a certificate of version 1.
    let leaf =
        certificate::parse(chain.first().map_or(&[][..], |leaf| leaf.as_ref())).map_err(|error| file.refused(error))?;
    if key.public_key().is_some_and(|public| public.as_ref() != leaf.public_key().raw) {
        return Err(key_file.refused(format!("it is not the key of {}", file.path.display())));
    }
    Ok(CertifiedKey::new(chain.clone(), key))
}

fn read_key(file: &File) -> Result<PrivateKeyDer<'static>> {
    let metadata = fs::metadata(&file.path).map_err(|error| file.refused(error))?;
    // As in libpq, root may share a key with a group.
    let forbidden = if metadata.uid() == 0 { 0o037 } else { 0o077 };
    if metadata.mode() & forbidden != 0 {
        return Err(file.refused("others can access it: set its mode to 600, or to 640 if root owns it"));
    }
    let bytes = fs::read(&file.path).map_err(|error| file.refused(error))?;
    pem::private_key(&bytes).map_err(|error| file.refused(error))
}
