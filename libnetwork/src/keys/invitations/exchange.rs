//! The request of a new host, and the answer of the issuer. Does no I/O.
//!
//! Anyone who reads an invitation has its secret, so only a signature identifies the issuer. The issuer signs its
//! answer together with the request. The new host accepts the answer only if the signing key has the [`Fingerprint`]
//! that the invitation names.

use networkdb::internal::identity::Attestation;
use networkdb::internal::{NodeKey, NodeTag};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{Grant, Refusal};

/// Signature context of a request. A context replaces the cluster's name in a signature.
const REQUEST: &str = "\0invitation request";
/// Signature context of an answer.
const ANSWER: &str = "\0invitation answer";

/// Limit on the characters of a host's name.
const NAME_MAX: usize = 64;

/// The response of an issuer, in JSON: a sealed [`Grant`].
pub(super) type Response = Result<Vec<u8>, Refusal>;

/// The first 16 bytes of the SHA-256 hash of an issuer's public key.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Fingerprint(pub [u8; 16]);

/// The attempt of a host to use one invitation.
#[derive(Debug)]
pub struct Claim {
    /// The new host's own key. The issuer recognises a repeated request by this key, and encrypts the gossip keys for
    /// it.
    pub key: NodeKey,
    /// Number of the invitation.
    pub number: u64,
    /// The fingerprint of the issuer's key.
    pub issuer: Fingerprint,
    /// Name of the host.
    pub name: String,
    /// The host's current node, if it already has one.
    pub node: Option<NodeTag>,
}

/// The signed content of a request. Later versions can add fields.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Caller {
    pub(super) name: String,
    pub(super) node: Option<u64>,
}

/// A request with a valid signature.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) claim: Attestation,
    pub(super) caller: Caller,
    /// The bytes that the signed answer must begin with.
    context: Vec<u8>,
}

impl Fingerprint {
    #[must_use]
    pub fn of(public: &[u8; 32]) -> Self {
        let hash = Sha256::digest(public);
        Self(*hash.first_chunk().expect("16 of 32 bytes"))
    }
}

impl Claim {
    pub(super) fn request(&self) -> Vec<u8> {
        let name = shorten(&self.name);
        let node = self.node.map(|it| it.0);
        let caller = serde_json::to_vec(&Caller { name, node }).expect("plain data");
        self.key.attest(REQUEST, None, &caller)
    }

    /// Reads the answer to a request. Returns `None` if the issuer has not signed it for that request.
    pub(super) fn read_answer(
        &self,
        request: &[u8],
        answer: &[u8],
    ) -> Option<Result<Grant, Refusal>> {
        let signed = Attestation::decode(answer, ANSWER)?;
        let response = signed
            .statement()
            .strip_prefix(&*context(self.number, request))?;
        (Fingerprint::of(&signed.public()) == self.issuer).then(|| self.open(response))
    }

    fn open(&self, response: &[u8]) -> Result<Grant, Refusal> {
        let invalid = || Refusal::Failed("this version cannot read its answer".to_owned());
        let sealed = serde_json::from_slice::<Response>(response).map_err(|_| invalid())??;
        serde_json::from_slice(&self.key.unseal(&sealed).ok_or_else(invalid)?)
            .map_err(|_| invalid())
    }
}

impl Request {
    /// Reads a request for the invitation with a number.
    pub(super) fn decode(number: u64, body: &[u8]) -> Option<Self> {
        let claim = Attestation::decode(body, REQUEST)?;
        let mut caller: Caller = serde_json::from_slice(claim.statement()).ok()?;
        caller.name = shorten(&caller.name);
        Some(Self {
            claim,
            caller,
            context: context(number, body),
        })
    }
}

/// Encodes a response. It is signed if the request could be read.
pub(super) fn encode_answer(
    request: Option<&Request>,
    response: &Response,
    issuer: &NodeKey,
) -> Vec<u8> {
    let json = serde_json::to_vec(response).expect("plain data");
    match request {
        Some(request) => issuer.attest(ANSWER, None, &[&request.context[..], &json].concat()),
        None => json,
    }
}

fn context(number: u64, request: &[u8]) -> Vec<u8> {
    [&number.to_be_bytes()[..], &Sha256::digest(request)].concat()
}

fn shorten(name: &str) -> String {
    name.chars().take(NAME_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(secret: u8) -> NodeKey {
        NodeKey::from_secret([secret; 32])
    }

    fn claim(secret: u8, number: u64) -> Claim {
        Claim {
            key: key(secret),
            number,
            issuer: Fingerprint::of(&key(1).public()),
            name: "\u{1}".repeat(500),
            node: Some(NodeTag(u64::MAX)),
        }
    }

    fn answer(to: &Claim, signer: u8) -> Vec<u8> {
        let request = Request::decode(to.number, &to.request()).unwrap();
        encode_answer(Some(&request), &Err(Refusal::Unknown), &key(signer))
    }

    #[test]
    fn only_the_answer_of_the_issuer_to_this_request_counts() {
        let own = claim(2, 7);
        let request = own.request();
        assert!(request.len() < 1_000, "a guest may send 1 KiB");
        let read = |answer: &[u8]| own.read_answer(&request, answer).map(Result::err);
        let valid = answer(&own, 1);
        assert_eq!(read(&valid), Some(Some(Refusal::Unknown)));
        for other in [
            answer(&own, 9),
            answer(&claim(3, 7), 1),
            answer(&claim(2, 8), 1),
            encode_answer(None, &Err(Refusal::Unknown), &key(1)),
        ] {
            assert_eq!(read(&other), None);
        }
        for at in 0..valid.len() {
            let mut changed = valid.clone();
            changed[at] ^= 1;
            assert_eq!([read(&changed), read(&valid[..at])], [None, None]);
        }
    }

    #[test]
    fn request_that_expects_no_signed_answer_is_not_read() {
        let request = key(2).attest("invitation", None, b"host2");
        assert!(Request::decode(7, &request).is_none());
    }
}
