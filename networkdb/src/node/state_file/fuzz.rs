//! The fuzz target of the log.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::StateFile;
use super::log::{FRAME_HEAD, Log};
use super::simulated::SimulatedDisk;
use super::volume::Volume as _;

/// Reads a log whose only frame has these bytes and a valid checksum. They also follow that frame. It must not panic.
#[cfg_attr(not(fuzzing), expect(unreachable_pub, reason = "the fuzzer calls it"))]
pub fn state_file(bytes: &[u8]) {
    let disk = SimulatedDisk::with(None, 0);
    let write = || {
        let mut log = Log::create(disk.create_new()?, 0);
        log.append(&mut [&[0; FRAME_HEAD], bytes].concat(), true)?;
        log.seal()?;
        log.file.write(log.len(), bytes)?;
        disk.rename_new()
    };
    write().expect("the disk works");
    if let Ok(file) = StateFile::open_on(Arc::new(disk), PathBuf::new()) {
        drop(file.each_record(Duration::from_secs(1_800_000_000), drop));
    }
}
