//! Carries isolation and encryption over the removal of a network, as in `docker compose down` and `up`.
//!
//! An engine creates a network from a file, which lacks what `network update` has added since. So a network that
//! returns with the same request gets those additions again. A changed request wins, setting by setting.

use overlay_sync::model::isolation::Isolation;
use serde::{Deserialize, Serialize};

/// The settings that protect a network.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Protection {
    pub(crate) isolated: Isolation,
    pub(crate) encrypted: bool,
}

/// The protection of a removed network.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct EarlierProtection {
    /// The protection that its creation has requested.
    pub(crate) asked: Protection,
    /// The protection that it had at its removal.
    pub(crate) last: Protection,
}

impl EarlierProtection {
    pub(crate) fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the protection of a returning network: its `request`, and what commands had added. Never weakens the
    /// request.
    pub(crate) fn restore(self, request: Protection) -> Protection {
        Protection {
            isolated: match request.isolated == self.asked.isolated {
                true => request.isolated.max(self.last.isolated),
                false => request.isolated,
            },
            encrypted: request.encrypted || self.last.encrypted && !self.asked.encrypted,
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_sync::model::isolation::Isolation::{Off, On, Watch};

    use super::*;

    #[test]
    fn additions_return_unless_the_request_has_changed() {
        for (asked, last, request, expected) in [
            ((Off, false), (On, true), (Off, false), (On, true)),
            ((Watch, false), (On, false), (Watch, false), (On, false)),
            ((Off, false), (On, true), (Watch, false), (Watch, true)),
            ((On, true), (On, true), (Off, false), (Off, false)),
            ((On, false), (Off, false), (On, true), (On, true)),
        ] {
            let [asked, last, request, expected] =
                [asked, last, request, expected].map(|(isolated, encrypted)| Protection {
                    isolated,
                    encrypted,
                });
            let earlier = EarlierProtection { asked, last };
            assert_eq!(earlier.restore(request), expected, "{earlier:?}");
        }
    }
}
