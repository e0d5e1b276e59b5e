//! Parses and formats the value types of settings, such as durations, sizes and addresses.
//!
//! Invariants: `parse(show(value))` returns `value`.

use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Where a node stores its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageKind {
    /// Durably, in the data directory.
    RocksDb,
    /// In the memory of the process.
    Memory,
}

pub(super) fn parse<T: FromStr>(text: &str, expected: &str) -> Result<T, String> {
    text.trim().parse().map_err(|_| format!("{text:?} is not {expected}"))
}

/// Values that use their `FromStr` and `Display` implementations.
pub(super) mod plain {
    use super::{Display, FromStr};

    pub(in super::super) fn parse<T: FromStr>(text: &str) -> Result<T, String> {
        let expected = match std::any::type_name::<T>() {
            "u32" | "u64" => "a whole number",
            "bool" => return super::parse(&text.to_ascii_lowercase(), "true or false"),
            _ => "valid here",
        };
        super::parse(text, expected)
    }

    pub(in super::super) fn show(value: &impl Display) -> String {
        value.to_string()
    }
}

/// A local IP address and port.
pub(super) mod socket {
    use std::net::SocketAddr;

    use kv_proto::address::{PORT, check};

    pub(in super::super) fn parse(text: &str) -> Result<SocketAddr, String> {
        let text = text.trim();
        text.parse().map_err(|_| match check(text, PORT) {
            Err(error) => error.to_string(),
            Ok(()) => format!("{text:?} is a name: write the IP address to listen at, as in 127.0.0.1:7001"),
        })
    }

    pub(in super::super) fn show(value: &SocketAddr) -> String {
        value.to_string()
    }
}

/// A local IP address and port, or the empty string for none.
pub(super) mod optional_socket {
    use std::net::SocketAddr;

    pub(in super::super) fn parse(text: &str) -> Result<Option<SocketAddr>, String> {
        Some(text).filter(|text| !text.trim().is_empty()).map(super::socket::parse).transpose()
    }

    pub(in super::super) fn show(value: &Option<SocketAddr>) -> String {
        value.as_ref().map(super::socket::show).unwrap_or_default()
    }
}

/// Durations such as `100ms` or `1m 30s`.
pub(super) mod duration {
    use super::Duration;

    pub(in super::super) fn parse(text: &str) -> Result<Duration, String> {
        kv_proto::duration::parse(text.trim()).map_err(|_| format!("{text:?} is not a duration as in 100ms or 2s"))
    }

    pub(in super::super) fn show(value: &Duration) -> String {
        kv_proto::duration::format(*value)
    }
}

/// Sizes such as `64MiB`.
pub(super) mod size {
    pub(in super::super) fn parse(text: &str) -> Result<u64, String> {
        let size: Result<bytesize::ByteSize, _> = text.trim().parse();
        size.map(|size| size.as_u64()).map_err(|_| format!("{text:?} is not a size as in 64MiB"))
    }

    /// Formats the size exactly, in the largest unit that divides it.
    pub(in super::super) fn show(value: &u64) -> String {
        let units = [(1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
        let unit = units.iter().find(|(bytes, _)| *value != 0 && value.is_multiple_of(*bytes));
        unit.map_or_else(|| format!("{value}B"), |(bytes, name)| format!("{}{name}", value / bytes))
    }
}

/// A node's weight in percent, written as a factor such as `0.5`, or the empty string for none.
pub(super) mod weight {
    use kv_proto::placement::{parse_weight, weight_factor};

    pub(in super::super) fn parse(text: &str) -> Result<Option<u32>, String> {
        Some(text.trim()).filter(|text| !text.is_empty()).map(parse_weight).transpose()
    }

    pub(in super::super) fn show(value: &Option<u32>) -> String {
        value.map(|percent| weight_factor(percent).to_string()).unwrap_or_default()
    }
}

/// Addresses separated by commas.
pub(super) mod list {
    pub(in super::super) fn parse(text: &str) -> Result<Vec<String>, String> {
        Ok(text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect())
    }

    pub(in super::super) fn show(value: &[String]) -> String {
        value.join(",")
    }
}

/// Paths of files and directories.
pub(super) mod path {
    use std::path::{Path, PathBuf};

    pub(in super::super) fn parse(text: &str) -> Result<PathBuf, String> {
        // A variable with invalid UTF-8 was converted lossily, and would name the wrong directory.
        if text.contains(char::REPLACEMENT_CHARACTER) {
            return Err(format!("{text:?} is not UTF-8"));
        }
        Ok(PathBuf::from(text))
    }

    pub(in super::super) fn show(value: &Path) -> String {
        value.display().to_string()
    }
}

/// RocksDB or memory.
pub(super) mod storage {
    use super::StorageKind;

    pub(in super::super) fn parse(text: &str) -> Result<StorageKind, String> {
        match text.trim().to_ascii_lowercase().as_str() {
            "rocksdb" => Ok(StorageKind::RocksDb),
            "memory" => Ok(StorageKind::Memory),
            _ => Err(format!("{text:?} is neither rocksdb nor memory")),
        }
    }

    pub(in super::super) fn show(value: &StorageKind) -> String {
        match value {
            StorageKind::RocksDb => "rocksdb".to_owned(),
            StorageKind::Memory => "memory".to_owned(),
        }
    }
}

/// The mode of compression on the wire.
pub(super) mod compression {
    use kv_net::compression::Compression;

    pub(in super::super) fn parse(text: &str) -> Result<Compression, String> {
        let mut modes = [Compression::Auto, Compression::Eager, Compression::Off].into_iter();
        let named = modes.find(|mode| show(mode).eq_ignore_ascii_case(text.trim()));
        named.ok_or_else(|| format!("{text:?} is not auto, eager or off"))
    }

    pub(in super::super) fn show(value: &Compression) -> String {
        match value {
            Compression::Auto => "auto".to_owned(),
            Compression::Eager => "eager".to_owned(),
            Compression::Off => "off".to_owned(),
        }
    }
}

/// Text or JSON.
pub(super) mod log_format {
    use super::LogFormat;

    pub(in super::super) fn parse(text: &str) -> Result<LogFormat, String> {
        match text.trim().to_ascii_lowercase().as_str() {
            "text" => Ok(LogFormat::Text),
            "json" => Ok(LogFormat::Json),
            _ => Err(format!("{text:?} is neither text nor json")),
        }
    }

    pub(in super::super) fn show(value: &LogFormat) -> String {
        match value {
            LogFormat::Text => "text".to_owned(),
            LogFormat::Json => "json".to_owned(),
        }
    }
}
