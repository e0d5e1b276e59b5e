//! The Redis version that a node announces. Libraries choose their commands by it; it changes no command's behaviour.

use std::fmt;
use std::str::FromStr;

use kv_proto::levels::LARGE_REDIS;

/// A Redis version: its major, minor and patch numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RedisVersion([u8; 3]);

impl RedisVersion {
    const WITH_FIELD_EXPIRY: Self = Self([7, 4, 0]);
    const WITHOUT_FIELD_EXPIRY: Self = Self([7, 2, 4]);

    /// Returns the newest version whose commands work at a cluster's feature level.
    #[must_use]
    pub fn at_level(level: u32) -> Self {
        if level >= LARGE_REDIS { Self::WITH_FIELD_EXPIRY } else { Self::WITHOUT_FIELD_EXPIRY }
    }

    /// Returns the value of `redis.REDIS_VERSION_NUM`, which has one byte for each number.
    #[must_use]
    pub fn number(self) -> u32 {
        let [major, minor, patch] = self.0;
        u32::from_be_bytes([0, major, minor, patch])
    }
}

impl Default for RedisVersion {
    fn default() -> Self {
        Self::WITH_FIELD_EXPIRY
    }
}

impl FromStr for RedisVersion {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut numbers = text.split('.').map(|number| number.parse::<u8>().ok().filter(|_| !number.starts_with('+')));
        match (numbers.next(), numbers.next(), numbers.next().unwrap_or(Some(0)), numbers.next()) {
            (Some(Some(major @ 1..)), Some(Some(minor)), Some(patch), None) => Ok(Self([major, minor, patch])),
            _ => Err(format!("{text:?} is not a Redis version: write two or three numbers up to 255, as in 7.4.0")),
        }
    }
}

impl fmt::Display for RedisVersion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(out, "{major}.{minor}.{patch}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_7_4_is_announced_only_once_fields_can_expire() {
        let announced = [LARGE_REDIS - 1, LARGE_REDIS].map(|level| RedisVersion::at_level(level).to_string());
        assert_eq!(announced, ["7.2.4", "7.4.0"]);
    }

    #[test]
    fn a_version_has_two_or_three_small_numbers() {
        for (text, shown) in [("8.2", "8.2.0"), ("6.2.14", "6.2.14"), ("255.255.255", "255.255.255")] {
            assert_eq!(text.parse::<RedisVersion>().unwrap().to_string(), shown);
        }
        for text in ["", "7", "7.", "7.4.", "7.4.0.1", "v7.4", "7.4.0-rc1", "7.256", "0.1", "7.+4", "7.4\r\nrole:x"] {
            assert!(text.parse::<RedisVersion>().unwrap_err().contains("as in 7.4.0"), "{text}");
        }
    }
}
