//! The record of an encrypted network: `{"encrypted": DEFINITION}`.
//!
//! Release 86a5d80 ignores unknown fields, and would carry a network with one more field in the clear. It cannot read this form.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::NetworkDefinition;

/// Field of a definition that is encrypted.
const ENCRYPTED: &str = "encrypted";

#[derive(Deserialize, Serialize)]
struct Wrapped<T> {
    encrypted: T,
}

impl NetworkDefinition {
    /// Returns true if its packets between hosts are encrypted. A host that cannot encrypt them does not send them.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.unknown.contains_key(ENCRYPTED)
    }

    pub(crate) fn encrypted_if(mut self, is_encrypted: bool) -> Self {
        let field = is_encrypted.then(|| (ENCRYPTED.to_owned(), Value::Bool(true)));
        self.unknown.extend(field);
        self
    }

    pub(super) fn from_json(value: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(value).or_else(|error| {
            let wrapped = serde_json::from_slice::<Wrapped<Self>>(value).map_err(|_| error)?;
            Ok(wrapped.encrypted.encrypted_if(true))
        })
    }

    pub(super) fn to_json(&self) -> serde_json::Result<Vec<u8>> {
        match self.is_encrypted() {
            true => serde_json::to_vec(&Wrapped { encrypted: self }),
            false => serde_json::to_vec(self),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definitions::NetworkOptions;

    #[test]
    fn release_86a5d80_cannot_read_an_encrypted_network() {
        let text = br#"{"name":"app","vni":5000,"subnets":["10.0.0.0/24"]}"#;
        let plain = NetworkDefinition::from_json(text).unwrap();
        assert!(!plain.config().unwrap().encrypted);
        let encrypted = plain.clone().encrypted_if(true);
        let encrypted = encrypted.with_options(&NetworkOptions::default()).unwrap();
        // That release reads records with this type, which has the same fields there.
        assert!(serde_json::from_slice::<NetworkDefinition>(&encrypted.encode()).is_err());
        let key = networkdb::Key::new(plain.id().as_str()).unwrap();
        let decoded = NetworkDefinition::decode(&key, &encrypted.encode()).unwrap();
        assert!(decoded == encrypted && decoded.config().unwrap().encrypted);
    }
}
