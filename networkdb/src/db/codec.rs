//! Encodings of values.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Any error of a codec.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Converts the values of a table to bytes and back.
///
/// Each type that implements serde's traits is a codec for itself and uses JSON. For another encoding, implement this trait
/// for a type of your own and open the table with it. All programs of a cluster must agree on the encoding of a table.
///
/// ```
/// use networkdb::{BoxError, Codec};
///
/// /// Big-endian numbers of 8 bytes.
/// enum BigEndian {}
///
/// impl Codec for BigEndian {
///     type Value = u64;
///
///     fn encode(value: &u64) -> Result<Vec<u8>, BoxError> {
///         Ok(value.to_be_bytes().to_vec())
///     }
///
///     fn decode(bytes: &[u8]) -> Result<u64, BoxError> {
///         Ok(u64::from_be_bytes(bytes.try_into()?))
///     }
/// }
///
/// # async fn open(network: networkdb::Network) -> Result<(), BoxError> {
/// let sizes = network.table::<BigEndian>("sizes")?;
/// sizes.put("/index.html", &512).await?;
/// # Ok(())
/// # }
/// ```
pub trait Codec {
    /// Type of the values.
    type Value;

    /// Encodes a value.
    fn encode(value: &Self::Value) -> Result<Vec<u8>, BoxError>;

    /// Decodes a value. The bytes may come from any program in the cluster, also from an older or a newer one.
    fn decode(bytes: &[u8]) -> Result<Self::Value, BoxError>;
}

impl<T: Serialize + DeserializeOwned> Codec for T {
    type Value = Self;

    fn encode(value: &Self) -> Result<Vec<u8>, BoxError> {
        let bytes = serde_json::to_vec(value)?;
        // JSON has no NaN and no infinity. They become `null`, which no reader could decode as a number.
        if bytes.windows(4).any(|word| word == b"null") {
            serde_json::from_slice::<Self>(&bytes)
                .map_err(|error| format!("its JSON cannot be read back: {error}"))?;
        }
        Ok(bytes)
    }

    fn decode(bytes: &[u8]) -> Result<Self, BoxError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

/// An argument of a write to a table whose values have the type `T`: a `T`, a `str` for a `String`, or bytes for a `Vec<u8>`.
pub trait AsValue<T> {
    /// Calls `use_value` with the value.
    fn with_value<R>(&self, use_value: impl FnOnce(&T) -> R) -> R;
}

impl<T> AsValue<T> for T {
    fn with_value<R>(&self, use_value: impl FnOnce(&T) -> R) -> R {
        use_value(self)
    }
}

impl AsValue<String> for str {
    fn with_value<R>(&self, use_value: impl FnOnce(&String) -> R) -> R {
        use_value(&self.to_owned())
    }
}

impl AsValue<Vec<u8>> for [u8] {
    fn with_value<R>(&self, use_value: impl FnOnce(&Vec<u8>) -> R) -> R {
        use_value(&self.to_vec())
    }
}

impl<const N: usize> AsValue<Vec<u8>> for [u8; N] {
    fn with_value<R>(&self, use_value: impl FnOnce(&Vec<u8>) -> R) -> R {
        use_value(&self.to_vec())
    }
}

/// Codec for bytes that are stored as they are.
///
/// Use this codec instead of `table::<Vec<u8>>`, which stores the bytes as a JSON list of numbers.
#[derive(Debug)]
pub enum Raw {}

impl Codec for Raw {
    type Value = Vec<u8>;

    fn encode(value: &Vec<u8>) -> Result<Vec<u8>, BoxError> {
        Ok(value.clone())
    }

    fn decode(bytes: &[u8]) -> Result<Vec<u8>, BoxError> {
        Ok(bytes.to_vec())
    }
}
