//! Converts the errors of the database to Docker's error texts.
//!
//! Scripts compare these texts, so they must not change. Embedding programs use the errors of the database itself.

use std::fmt::{self, Write};

use base::quote::shorten;
use bytes::Bytes;
use networkdb::internal::engine::Lookup;
use networkdb::internal::node::JoinError;
use networkdb::{NetworkError, WriteError};

use percent_encoding::utf8_percent_encode;

use super::entries::EntryAddress;
use crate::http::percent::UNRESERVED;

/// Maximum length of a member's address in an error text. Every valid `HOST:PORT` fits into this length.
const MEMBER_BYTES_MAX: usize = 260;

/// Reason of a failed request: the text after `Error: `.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Failure(String);

impl Failure {
    /// Creates a failure with a text.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the error of a refused create.
    pub(crate) fn create(error: &WriteError) -> Self {
        let WriteError::Exists {
            network,
            table,
            key,
        } = error
        else {
            return Self(write_refused(error));
        };
        Self(format!(
            "cannot create entry in table {table} with network id {network} and key {key}, already exists"
        ))
    }

    /// Returns the error of a refused update.
    pub(crate) fn update(error: &WriteError) -> Self {
        let WriteError::Missing {
            network,
            table,
            key,
        } = error
        else {
            return Self(write_refused(error));
        };
        Self(format!(
            "cannot update entry as the entry in table {table} with network id {network} and key {key} does not exist"
        ))
    }

    /// Returns the error of a refused delete.
    pub(crate) fn delete(error: &WriteError) -> Self {
        let WriteError::Missing {
            network,
            table,
            key,
        } = error
        else {
            return Self(write_refused(error));
        };
        Self(format!(
            "cannot delete entry {table} with network id {network} and key {key} does not exist or is already being deleted"
        ))
    }

    /// Returns the value of a visible entry, or the error of `/getentry` if there is no visible entry.
    pub(crate) fn read(address: &EntryAddress, found: Lookup) -> Result<Bytes, Self> {
        let EntryAddress {
            network,
            table,
            key,
        } = address;
        Err(Self(match found {
            Lookup::Visible { value, .. } => return Ok(value),
            Lookup::Absent => format!(
                "could not get entry in table {table} with network id {network} and key {key}"
            ),
            Lookup::Deleted => format!(
                "entry in table {table} network id {network} and key {key} deleted and pending garbage collection"
            ),
            Lookup::Hidden => format!(
                "entry in table {table} network id {network} and key {key} is owned by a failed node and hidden until it returns"
            ),
        }))
    }

    /// Returns the error of a refused attach or detach.
    pub(crate) fn network(error: &NetworkError) -> Self {
        Self(match error {
            NetworkError::AlreadyAttached { network } => {
                format!("networkdb: network {network} is already joined")
            }
            NetworkError::Unknown { network } => {
                format!("could not find network {network} while trying to leave")
            }
            NetworkError::Full { .. }
            | NetworkError::LastCopy { .. }
            | NetworkError::Incomplete { .. }
            | NetworkError::NotReady(_)
            | NetworkError::Name(_)
            | NetworkError::Closed => error.to_string(),
            other => other.to_string(),
        })
    }

    /// Returns the error of a failed cluster join, with one line for each member.
    pub(crate) fn join(error: &JoinError) -> Self {
        let count = error.failures.len();
        let noun = if count == 1 { "error" } else { "errors" };
        let mut text = format!(
            "/join error in the DB join could not join node to memberlist: {count} {noun} occurred:\n"
        );
        for failure in &error.failures {
            let reason = &failure.reason;
            match failure.addr {
                Some(addr) => writeln!(text, "\t* failed to join {addr}: {reason}"),
                None => writeln!(
                    text,
                    "\t* failed to resolve {}: {reason}",
                    shorten(&failure.member, MEMBER_BYTES_MAX)
                ),
            }
            .expect("writing to a string cannot fail");
        }
        text.push('\n');
        Self(text)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns the errors that all writes share.
fn write_refused(error: &WriteError) -> String {
    if let WriteError::NotAttached { network } = error {
        let nid = utf8_percent_encode(network.as_str(), UNRESERVED);
        return format!(
            "network {network} is not joined on this node, join it first with /joinnetwork?nid={nid}"
        );
    }
    error.to_string()
}

#[cfg(test)]
mod tests {
    use networkdb::internal::node::JoinFailure;
    use networkdb::{Key, NetworkId, TableName};

    use super::*;

    #[test]
    fn hidden_entry_has_its_own_error() {
        let address = EntryAddress {
            network: NetworkId::new("N").unwrap(),
            table: TableName::new("T").unwrap(),
            key: Key::new("K").unwrap(),
        };
        let text = "entry in table T network id N and key K is owned by a failed node and hidden until it returns";
        let refused = Failure::read(&address, Lookup::Hidden);
        assert_eq!(refused, Err(Failure::new(text)));
    }

    #[test]
    fn write_to_a_detached_network_suggests_the_join_path() {
        let network = NetworkId::new("a b&c").unwrap();
        let error = WriteError::NotAttached { network };
        let expected = "network a b&c is not joined on this node, join it first with /joinnetwork?nid=a%20b%26c";
        for failure in [
            Failure::create(&error),
            Failure::update(&error),
            Failure::delete(&error),
        ] {
            assert_eq!(failure.to_string(), expected);
        }
    }

    #[test]
    fn oversized_value_is_reported_with_size_and_limit() {
        let error = WriteError::ValueTooLarge {
            bytes: 65_537,
            bytes_max: 65_536,
        };
        let text = Failure::create(&error).to_string();
        assert!(text.contains("65537") && text.contains("65536"), "{text}");
    }

    #[test]
    fn failed_join_lists_every_member() {
        let failures = vec![
            JoinFailure {
                member: "10.0.0.1".into(),
                addr: Some(([10, 0, 0, 1], 7946).into()),
                reason: "no answer".into(),
            },
            JoinFailure {
                member: "nowhere".into(),
                addr: None,
                reason: "unknown name".into(),
            },
        ];
        assert_eq!(
            Failure::join(&JoinError { failures }).to_string(),
            "/join error in the DB join could not join node to memberlist: 2 errors occurred:\n\
             \t* failed to join 10.0.0.1:7946: no answer\n\
             \t* failed to resolve nowhere: unknown name\n\n"
        );
    }
}
