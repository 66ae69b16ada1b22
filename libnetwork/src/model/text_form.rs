//! Conversions of the types that serde reads and writes as text.

/// Implements `TryFrom<String>` through `FromStr`, and `Into<String>` through `Display`.
macro_rules! string_conversions {
    ($type:ty, $error:ty) => {
        impl TryFrom<String> for $type {
            type Error = $error;

            fn try_from(text: String) -> Result<Self, $error> {
                text.parse()
            }
        }

        impl From<$type> for String {
            fn from(value: $type) -> Self {
                value.to_string()
            }
        }
    };
}

pub(crate) use string_conversions;
