//! Reads and writes `logins.json`, where `kvctl login` saves tokens for later commands.
//!
//! Invariants: only the user can read the file; it holds expiring tokens and no passwords; each login applies only to
//! its own endpoints.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kv_backup::local::create_directory;
use kv_proto::address;
use serde::{Deserialize, Serialize};

use crate::context::options::GlobalOptions;
use crate::io::exit::Failure;
use crate::io::local;

/// A saved login.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Login {
    pub(crate) endpoints: Vec<String>,
    /// The trusted CA: a fingerprint, or PEM certificates.
    pub(crate) trusts: Option<String>,
    pub(crate) user: String,
    pub(crate) token: String,
    pub(crate) expires_ms: u64,
}

/// The contents of `logins.json`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Logins {
    /// The name of the most recent login.
    pub(crate) current: Option<String>,
    /// All logins, by name.
    pub(crate) logins: BTreeMap<String, Login>,
}

impl Logins {
    fn file() -> Option<PathBuf> {
        local::config_file("logins.json")
    }

    /// Reads the saved logins. A missing file counts as empty.
    pub(crate) fn load() -> Result<Self, Failure> {
        let Some(path) = Self::file() else { return Ok(Self::default()) };
        match fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text).map_err(|error| {
                Failure::local("read", &path, &std::io::Error::other(error)).advise("remove the file and log in again")
            }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(Failure::local("read", &path, &error)),
        }
    }

    /// Replaces the file atomically.
    pub(crate) fn save(&self) -> Result<(), Failure> {
        let path =
            Self::file().ok_or_else(|| Failure::usage("cannot save the login without a home directory: set HOME"))?;
        write(&path, &serde_json::to_vec_pretty(self).unwrap_or_default())
            .map_err(|error| Failure::local("write", &path, &error))
    }
}

/// Replaces a file that only the user can read.
fn write(path: &Path, text: &[u8]) -> std::io::Result<()> {
    if let Some(directory) = path.parent() {
        create_directory(directory)?;
    }
    let new = path.with_extension(format!("new{}", std::process::id()));
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    file.write_all(text)?;
    file.sync_all()?;
    fs::rename(&new, path)
}

impl Login {
    /// Returns whether every one of these endpoints was named when the login was made.
    pub(crate) fn is_for(&self, endpoints: &[String]) -> bool {
        let is_saved = |endpoint: &String| self.endpoints.iter().any(|saved| saved.eq_ignore_ascii_case(endpoint));
        address::list(endpoints.iter().map(String::as_str)).is_ok_and(|named| named.iter().all(is_saved))
    }

    /// Returns whether the token has not expired at this time.
    pub(crate) fn is_valid_at(&self, time: SystemTime) -> bool {
        time.duration_since(UNIX_EPOCH).unwrap_or_default() < Duration::from_millis(self.expires_ms)
    }

    /// Returns the login that `--context` names, or else the last one. The module trust decides whether the command may
    /// use it.
    pub(crate) fn chosen(global: &GlobalOptions) -> Result<Option<Self>, Failure> {
        let mut saved = Logins::load()?;
        let Some(name) = global.context.clone().or(saved.current) else { return Ok(None) };
        let login = saved.logins.remove(&name);
        match (login, &global.context) {
            (None, Some(name)) if !global.logs_in => Err(Failure::usage(format!("there is no login {name:?}"))
                .advise(format!("create it with kvctl --context {name} --endpoints ... login"))),
            (login, _) => Ok(login),
        }
    }
}
