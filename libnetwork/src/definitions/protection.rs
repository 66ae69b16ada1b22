//! Carries isolation and encryption over the removal of a network, as in `docker compose down` and `up`.
//!
//! An engine creates a network from a file, which lacks what `network update` has added since. So a network that
//! returns with the same request gets those additions again. A changed request wins, setting by setting.

use overlay_sync::Isolation;
use serde::{Deserialize, Serialize};

use super::NetworkOptions;

/// The settings that protect a network.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Protection {
    isolated: Isolation,
    encrypted: bool,
}

/// The protection of a removed network.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct EarlierProtection {
    /// The protection that its creation has asked for.
    pub(crate) asked: Protection,
    /// The protection that it had at its removal.
    pub(crate) last: Protection,
}

impl From<&NetworkOptions> for Protection {
    fn from(options: &NetworkOptions) -> Self {
        Self {
            isolated: options.isolated,
            encrypted: options.encrypted,
        }
    }
}

impl EarlierProtection {
    /// Adds to the options of a returning network what commands had added. Never weakens them.
    pub(crate) fn restore(self, options: &mut NetworkOptions) {
        if options.isolated == self.asked.isolated && self.last.isolated > options.isolated {
            options.isolated = self.last.isolated;
            // An isolated network cannot have multicast.
            options.multicast = false;
        }
        options.encrypted |= self.last.encrypted && !self.asked.encrypted;
    }
}

#[cfg(test)]
mod tests {
    use overlay_sync::Isolation::{Off, On, Watch};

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
                [asked, last, request, expected].map(|(isolated, encrypted)| NetworkOptions {
                    isolated,
                    encrypted,
                    ..NetworkOptions::default()
                });
            let earlier = EarlierProtection {
                asked: (&asked).into(),
                last: (&last).into(),
            };
            let mut options = request;
            earlier.restore(&mut options);
            assert_eq!(options, expected, "{earlier:?}");
        }
    }
}
