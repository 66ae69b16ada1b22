//! Runs the fuzz targets with their corpus, which includes inputs that once caused a failure.

use std::collections::BTreeSet;

use networkdb::internal::wire::proto::{GossipMessage, MessageType};
use prost::Message as _;
use simulate::fuzz::{self, files, replay};

#[test]
fn datagrams_of_the_corpus_cause_no_panic() {
    replay("datagrams", fuzz::datagrams);
}

#[test]
fn streams_of_the_corpus_cause_no_panic() {
    replay("streams", fuzz::streams);
}

#[test]
fn key_files_of_the_corpus_cause_no_panic() {
    replay("key_file", fuzz::key_file);
}

#[test]
fn messages_of_the_corpus_cause_no_panic() {
    replay("messages", fuzz::messages);
}

/// The fuzzer hardly finds a new type by itself. Its seed is a file with the result of `Message::encode`.
#[test]
fn corpus_has_a_seed_for_every_type_of_message() {
    let seeds = files("messages").into_iter();
    let decoded = seeds.filter_map(|seed| GossipMessage::decode(&seed[..]).ok());
    let types: BTreeSet<i32> = decoded.map(|message| message.r#type).collect();
    for kind in (1..256).filter_map(|number| MessageType::try_from(number).ok()) {
        // Only frames of streams are compressed.
        let is_seeded = types.contains(&kind.into()) || kind == MessageType::Compressed;
        assert!(is_seeded, "{kind:?} is missing");
    }
}
