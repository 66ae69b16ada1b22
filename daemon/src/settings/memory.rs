//! The limit for the memory of the tables: a number of bytes, or a share of the machine's memory.

use std::str::FromStr;

use base::memory::{BYTES_MIN, DEFAULT_PERCENT, share};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::values;

/// A limit as it is configured.
#[derive(Clone, Copy, Debug, Eq, PartialEq, derive_more::Display)]
pub(crate) enum MemoryMax {
    Bytes(u64),
    /// A percentage of the machine's memory, or of the cgroup's limit if that is lower.
    #[display("{_0}%")]
    Percent(u8),
}

impl Default for MemoryMax {
    fn default() -> Self {
        Self::Percent(DEFAULT_PERCENT)
    }
}

impl MemoryMax {
    /// Returns the limit in bytes, `None` if the memory of the machine is not known.
    pub(crate) fn bytes(self) -> Option<u64> {
        match self {
            Self::Bytes(bytes) => Some(bytes),
            Self::Percent(percent) => share(percent),
        }
    }
}

impl FromStr for MemoryMax {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong =
            || "expected a size such as 512M or 1.5G, or a share from 1% to 100%".to_owned();
        if let Some(percent) = text.trim().strip_suffix('%') {
            let percent = percent.trim_end().parse().ok();
            let percent = percent.filter(|percent| (1..=100).contains(percent));
            return percent.map(Self::Percent).ok_or_else(wrong);
        }
        match values::size(text) {
            Some(bytes) if bytes >= BYTES_MIN => Ok(Self::Bytes(bytes)),
            Some(_) => Err("the lowest limit is 16M".to_owned()),
            None => Err(wrong()),
        }
    }
}

impl Serialize for MemoryMax {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for MemoryMax {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let expected = "a number of bytes, a size such as \"4G\" or a share such as \"25%\"";
        values::like_flag(deserializer, expected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_shares_are_parsed_and_others_are_refused() {
        let parse = str::parse::<MemoryMax>;
        assert_eq!(parse("20971520"), Ok(MemoryMax::Bytes(20 << 20)));
        assert_eq!(parse("16384K"), Ok(MemoryMax::Bytes(16 << 20)));
        assert_eq!(parse("512M"), Ok(MemoryMax::Bytes(512 << 20)));
        assert_eq!(parse("4G"), Ok(MemoryMax::Bytes(4 << 30)));
        assert_eq!(parse("30%"), Ok(MemoryMax::Percent(30)));
        for wrong in [
            "",
            "M",
            "1MM",
            "0%",
            "101%",
            "-1G",
            "4X",
            "15M",
            "99999999999999G",
        ] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
        let from_file = |text| serde_json::from_str::<MemoryMax>(text).ok();
        assert_eq!(from_file("33554432"), Some(MemoryMax::Bytes(32 << 20)));
        assert_eq!(from_file("\"50%\""), Some(MemoryMax::Percent(50)));
        assert_eq!(from_file("[]"), None);
    }
}
