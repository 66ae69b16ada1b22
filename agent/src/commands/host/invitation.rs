//! The text form of an invitation. An invitation is a token of format version 2, which holds a secret for joining
//! instead of the gossip keys.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use libnetwork::keys::invitations::Fingerprint;
use networkdb::Keyring;
use networkdb::internal::node::Guest;
use prost::Message as _;

use super::home::Config;
use super::spelling;

/// The format version, which is the first character of the text.
pub(super) const VERSION: char = '2';

/// Limit on the issuer's addresses that a new host tries.
const ADDRESSES_MAX: usize = 16;

/// An invitation. `Debug` shows no secret.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Invitation {
    pub(super) guest: Guest,
    /// Fingerprint of the issuer's key. `None` in an invitation that release 0.1.4 has printed, which admits no host.
    pub(super) issuer: Option<Fingerprint>,
    /// Addresses and names of the issuer, with ports. There is at least one.
    pub(super) addresses: Vec<String>,
    /// Expiry in seconds since the Unix epoch. It is only used to explain a failure; the issuer decides about validity.
    pub(super) expires: u64,
    /// Ids of the cluster's current gossip keys. With these ids, a host recognizes its own cluster without using up the
    /// invitation.
    pub(super) keys: Vec<u32>,
    /// Ids of the cluster's earlier gossip keys. With these ids, a host that has missed a rotation recognizes its
    /// cluster.
    pub(super) former: Vec<u32>,
    /// Keys of the config file that should be equal on all hosts.
    pub(super) settings: Config,
}

/// The encoded content of an invitation. Newer versions can add fields.
#[derive(Clone, PartialEq, prost::Message)]
struct Data {
    #[prost(fixed64, tag = "1")]
    number: u64,
    #[prost(bytes = "vec", tag = "2")]
    secret: Vec<u8>,
    #[prost(string, repeated, tag = "3")]
    addresses: Vec<String>,
    #[prost(uint64, tag = "4")]
    expires: u64,
    #[prost(fixed32, repeated, tag = "5")]
    keys: Vec<u32>,
    #[prost(fixed32, repeated, tag = "6")]
    former: Vec<u32>,
    /// The shared settings, as a JSON object.
    #[prost(string, tag = "7")]
    settings: String,
    /// Fingerprint of the issuer's key.
    #[prost(bytes = "vec", optional, tag = "8")]
    issuer: Option<Vec<u8>>,
}

impl Invitation {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let data = Data::decode(bytes).ok()?;
        let key = Keyring::parse(&STANDARD.encode(data.secret))
            .ok()?
            .primary()
            .clone();
        let is_plain = |it: &String| {
            it.bytes()
                .all(|it| it.is_ascii_alphanumeric() || b".:[]-_".contains(&it))
        };
        let is_usable = (1..=ADDRESSES_MAX).contains(&data.addresses.len())
            && data.addresses.iter().all(is_plain);
        is_usable.then_some(Self {
            guest: Guest::new(data.number, key),
            issuer: data
                .issuer
                .map(|it| it.try_into().map(Fingerprint))
                .transpose()
                .ok()?,
            addresses: data.addresses,
            expires: data.expires,
            keys: data.keys,
            former: data.former,
            settings: serde_json::from_str(&data.settings).ok()?,
        })
    }
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let data = Data {
            number: self.guest.number,
            secret: STANDARD
                .decode(self.guest.key.to_base64())
                .map_err(|_| fmt::Error)?,
            issuer: self.issuer.map(|it| it.0.to_vec()),
            addresses: self.addresses.clone(),
            expires: self.expires,
            keys: self.keys.clone(),
            former: self.former.clone(),
            settings: serde_json::Value::from(self.settings.clone()).to_string(),
        };
        f.write_str(&spelling::write(VERSION, data.encode_to_vec()))
    }
}

#[cfg(test)]
mod tests {
    use base::secret::has_secret;
    use networkdb::GossipKey;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::super::token::{Pass, TokenError};
    use super::*;

    fn invitation() -> Invitation {
        Invitation {
            guest: Guest::new(u64::MAX, GossipKey::generate()),
            issuer: Some(Fingerprint([7; 16])),
            addresses: vec!["[fd00::1]:7947".to_owned(), "a.example:7947".to_owned()],
            expires: 1_800_000_000,
            keys: vec![1],
            former: vec![2, 3],
            settings: Config::from_iter([("image-labels".to_owned(), false.into())]),
        }
    }

    #[test]
    fn invitation_is_read_as_people_copy_it_unless_it_is_cut() {
        let invitation = invitation();
        let text = invitation.to_string();
        let (start, end) = text.split_at(40);
        for copy in [
            format!("This host is up.\n\nnetworkdb join {text}\r\nhost1$ "),
            format!("/usr/bin/networkdb join --ephemeral '{text}'"),
            format!("networkdb up --join={start}\n  {end}"),
        ] {
            assert_eq!(
                copy.parse(),
                Ok(Pass::Invitation(invitation.clone())),
                "{copy}"
            );
        }
        for length in 1..text.len() {
            assert_eq!(has_secret(&text[..length]), length >= 17);
            assert_eq!(
                text[..length].parse::<Pass>(),
                Err(TokenError::IncompleteInvitation)
            );
        }
    }

    #[test]
    fn invitation_of_9be56385_is_read() {
        let text = include_str!("../../../../testkit/released/tests/9be56385/invitation.txt");
        let Ok(Pass::Invitation(read)) = text.parse::<Pass>() else {
            panic!("no invitation")
        };
        let keyring = Keyring::parse("nRA0jFIH0NyPHm/o9HRsuA2GrbO0Tp2l+Vd4P/vlPTI=").unwrap();
        let issuer = networkdb::internal::NodeTag(0x86b4_147b_e5f1_b207);
        let guest = Guest::of(0x865f_f2dd_b43e_a72c, issuer, &keyring);
        assert_eq!(read.guest, guest);
        assert_eq!(read.to_string(), text.trim());
    }

    #[test]
    fn invitation_of_f92478e3_is_read() {
        let text = include_str!("../../../../testkit/released/tests/f92478e3/invitation.txt");
        let Ok(Pass::Invitation(read)) = text.parse::<Pass>() else {
            panic!("no invitation")
        };
        let keyring = Keyring::parse("SnBJ6AseywQxb8wQ3SB3a6kakkJ5KLROXOwDYeTFvD4=").unwrap();
        let issuer = networkdb::internal::NodeTag(0xf7fc_696d_6a50_c59b);
        let guest = Guest::of(0x6e7c_2aa0_b154_079b, issuer, &keyring);
        assert_eq!(read.guest, guest);
        assert_eq!(read.to_string(), text.trim());
    }

    #[test]
    fn invitation_of_b3d71a64_is_read_with_the_fingerprint_of_its_issuer() {
        let text = include_str!("../../../../testkit/released/tests/b3d71a64/invitation.txt");
        let Ok(Pass::Invitation(read)) = text.parse::<Pass>() else {
            panic!("no invitation")
        };
        let keyring = Keyring::parse("bjzHoLD5esebvcPPzBMc4cTwbS480nljQ/3eOtFGxIA=").unwrap();
        let issuer = networkdb::internal::NodeTag(0xff84_a20f_6c5f_1952);
        assert_eq!(
            read.guest,
            Guest::of(1_483_552_848_273_130_057, issuer, &keyring)
        );
        assert!(read.issuer.is_some());
        assert_eq!(read.to_string(), text.trim());
    }

    #[test]
    fn invitation_of_bb8fc22c_is_read_with_the_secret_that_its_issuer_derives() {
        let text = include_str!("../../../../testkit/released/tests/bb8fc22c/invitation.txt");
        let Ok(Pass::Invitation(read)) = text.parse::<Pass>() else {
            panic!("no invitation")
        };
        let keyring = Keyring::parse("j5BawtDkRqA5tbtCij4LT1N8wud3jZJ9sR97c+Fn+tY=").unwrap();
        let issuer = networkdb::internal::NodeTag(0x1b9c_a445_b8cc_1248);
        assert_eq!(
            read.guest,
            Guest::of(0xe6ac_85ad_6dad_7f15, issuer, &keyring)
        );
        assert_eq!(read.addresses, ["10.77.0.2:7947", "[fd77::2]:7947"]);
        assert_eq!(read.expires, 1_806_706_006);
        assert_eq!(read.keys, [0x658d_d660]);
        assert_eq!(read.former, [0x78f7_3fdc]);
        assert_eq!(read.settings["image-labels"], false);
        assert_eq!(read.to_string(), text.trim());
    }

    #[test]
    fn fingerprint_of_another_length_does_not_count_as_none() {
        let bytes = spelling::read(&invitation().to_string()).1.unwrap();
        for length in [0, 15, 17] {
            let issuer = Some(vec![7; length]);
            let data = Data {
                issuer,
                ..Data::decode(&*bytes).unwrap()
            };
            assert_eq!(Invitation::decode(&data.encode_to_vec()), None);
        }
    }

    proptest! {
        /// The checksum keeps random texts from the decoder, so this changes the bytes behind it.
        #[test]
        fn damaged_invitation_is_refused_or_usable(changes in vec(any::<(usize, u8)>(), 1..4), tail in vec(any::<u8>(), 0..3)) {
            let mut bytes = spelling::read(&invitation().to_string()).1.unwrap();
            let length = bytes.len();
            changes.into_iter().for_each(|(at, byte)| bytes[at % length] = byte);
            bytes.extend(tail);
            if let Ok(Pass::Invitation(read)) = spelling::write(VERSION, bytes).parse() {
                assert!(!read.addresses.is_empty());
                assert!(read.addresses.concat().bytes().all(|it| it.is_ascii_graphic()));
                assert_eq!(read.to_string().parse(), Ok(Pass::Invitation(read)));
            }
        }
    }
}
