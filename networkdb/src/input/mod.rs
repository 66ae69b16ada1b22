//! Helpers for text that users supply. All crates use them to read such text from files, and to show it in errors, logs
//! and commands.

mod decode;
#[cfg(feature = "node")]
mod file;
mod secret;
mod show;

pub use decode::{decode, decode_lossy, decode_unchecked};
#[cfg(feature = "node")]
pub use file::{FILE_BYTES_MAX, SmallFile};
pub use secret::{HIDDEN, SECRET_REFUSED, has_secret, hide_secrets};
pub use show::{abridged, is_plain, one_line, shell_word, shorten};
