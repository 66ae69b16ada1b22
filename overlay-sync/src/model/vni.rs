//! Identifiers of VXLAN segments.

/// VXLAN network identifier: 24 bits (RFC 7348, section 5), at least 4,096 as in Docker.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, serde::Serialize)]
#[serde(transparent)]
pub struct Vni(u32);

impl Vni {
    /// Lowest identifier that is used here.
    pub const MIN: u32 = 4_096;
    /// Highest identifier.
    pub const MAX: u32 = (1 << 24) - 1;

    /// Returns `None` unless the number is between [`Vni::MIN`] and [`Vni::MAX`].
    #[must_use]
    pub fn new(number: u32) -> Option<Self> {
        (Self::MIN..=Self::MAX)
            .contains(&number)
            .then_some(Self(number))
    }

    /// Returns the number.
    #[must_use]
    pub fn number(self) -> u32 {
        self.0
    }
}
