//! Runs the fuzz target for the request of a new host with its corpus.

#![cfg(test)]

use std::fs;
use std::path::{Path, PathBuf};

use simulate::fuzz::replay;
use simulate_containers::fuzz::{new_host, user_request};

#[test]
fn requests_of_the_corpus_cause_no_panic() {
    replay("new_host", |bytes| _ = new_host(bytes));
    replay("user_request", user_request);
}

/// Otherwise a change of the protocol could keep the fuzzer from the code behind the signature.
#[test]
fn corpus_reaches_the_ledger() {
    let admitted = |name| new_host(&fs::read(corpus().join(name)).unwrap());
    let names = ["valid", "three-hosts", "revoked", "wrong-signature"];
    assert_eq!(names.map(admitted), [1, 2, 0, 0]);
}

fn corpus() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus/new_host")
}
