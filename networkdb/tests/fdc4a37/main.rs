//! Programs and state of the release fdc4a37.
//!
//! `embed.rs` is its example, and `node.json` a state file that it wrote. Neither may change.
#![expect(deprecated, reason = "these programs use the items of fdc4a37")]

// `main` of the example is private. With these lines its `#[tokio::main]` means `#[tokio::test]`, so that it runs as a test.
extern crate self as tokio;
extern crate tokio as real_tokio;
use real_tokio::{pin, runtime, test, test as main, time};

mod embed;
mod handle;
mod names;
mod state;
