//! A disk in memory that fails at a chosen step, and loses power.
//!
//! It promises as little as Linux does. At a power cut, any of the sectors that were not synced can be lost, and so can
//! a rename. A failed sync leaves such sectors in the cache, and no later sync writes them.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::volume::{OpenFile, Volume};
use crate::node::belonging::FileStamp;
use crate::sync::Mutex;

const SECTOR: usize = 512;

#[derive(Clone, Debug, Default)]
struct Content {
    cached: Vec<u8>,
    durable: Vec<u8>,
    dirty: BTreeSet<usize>,
}

impl Content {
    /// Writes those dirty sectors that `is_written` selects, and forgets that the others are dirty.
    fn write_back(&mut self, mut is_written: impl FnMut() -> bool) {
        for sector in std::mem::take(&mut self.dirty) {
            let bytes = sector * SECTOR..self.cached.len().min((sector + 1) * SECTOR);
            if is_written() {
                self.durable.resize(self.durable.len().max(bytes.end), 0);
                self.durable[bytes.clone()].copy_from_slice(&self.cached[bytes]);
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct State {
    rng: StdRng,
    files: Vec<Content>,
    /// The numbers of the files that have been the state file since the directory was synced. The last one is now.
    named: Vec<Option<usize>>,
    new: Option<usize>,
    /// Number of steps so far. Each call that changes something is one.
    pub steps: usize,
    /// The steps that fail.
    pub failing: std::ops::Range<usize>,
    /// Number of bytes that were written.
    pub written: usize,
    /// Size of the disk.
    pub bytes_max: usize,
}

impl State {
    fn step(&mut self) -> io::Result<()> {
        self.steps += 1;
        match self.failing.contains(&(self.steps - 1)) {
            true => Err(io::Error::new(
                ErrorKind::StorageFull,
                "the disk has failed",
            )),
            false => Ok(()),
        }
    }

    fn free_bytes(&self) -> usize {
        let files = self.current().into_iter().chain(self.new);
        let used = files.map(|it| self.files[it].cached.len()).sum();
        self.bytes_max.saturating_sub(used)
    }

    fn current(&self) -> Option<usize> {
        self.named.last().copied().flatten()
    }
}

#[derive(Clone, Debug)]
pub(super) struct SimulatedDisk(pub Arc<Mutex<State>>);

impl SimulatedDisk {
    /// Returns a disk with a state file, or without one.
    pub(super) fn with(file: Option<Vec<u8>>, seed: u64) -> Self {
        let content = |bytes: Vec<u8>| Content {
            cached: bytes.clone(),
            durable: bytes,
            dirty: BTreeSet::new(),
        };
        Self(Arc::new(Mutex::new(State {
            rng: StdRng::seed_from_u64(seed),
            named: vec![file.as_ref().map(|_| 0)],
            files: Vec::from_iter(file.map(content)),
            new: None,
            steps: 0,
            failing: 0..0,
            written: 0,
            bytes_max: usize::MAX,
        })))
    }

    /// Returns the state file as a process reads it.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> Vec<u8> {
        let state = self.0.lock();
        let file = state.current().map(|it| state.files[it].cached.clone());
        file.unwrap_or_default()
    }

    /// Returns a disk with what a power cut could leave of this one.
    #[cfg(test)]
    pub(super) fn after_power_cut(&self) -> Self {
        let State {
            rng, files, named, ..
        } = &mut *self.0.lock();
        let file = named[rng.random_range(0..named.len())].map(|number| {
            let mut content = files[number].clone();
            let share = [0.0, 0.5, 0.9, 1.0][rng.random_range(0..4)];
            content.write_back(|| rng.random_bool(share));
            content.durable
        });
        Self::with(file, rng.random())
    }

    fn file(&self, number: usize) -> Arc<dyn OpenFile> {
        Arc::new(SimulatedFile(self.clone(), number))
    }
}

impl Volume for SimulatedDisk {
    fn open(&self) -> io::Result<Option<Arc<dyn OpenFile>>> {
        let number = self.0.lock().current();
        Ok(number.map(|it| self.file(it)))
    }

    fn create_new(&self) -> io::Result<Arc<dyn OpenFile>> {
        let mut state = self.0.lock();
        state.step()?;
        state.new = Some(state.files.len());
        state.files.push(Content::default());
        Ok(self.file(state.files.len() - 1))
    }

    fn remove_new(&self) {
        self.0.lock().new = None;
    }

    fn rename_new(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        state.step()?;
        let new = state.new.take().ok_or(ErrorKind::NotFound)?;
        state.named.push(Some(new));
        Ok(())
    }

    fn sync_names(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        state.step()?;
        state.named = vec![state.current()];
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(self.0.lock().free_bytes() as u64)
    }
}

#[derive(Debug)]
struct SimulatedFile(SimulatedDisk, usize);

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("the file is in memory")
}

impl OpenFile for SimulatedFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.0.lock().files[self.1].cached.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let state = self.0.0.lock();
        let rest = state.files[self.1].cached.get(index(offset)..);
        io::Read::read_exact(&mut rest.unwrap_or_default(), out)
    }

    /// A write that fails ends at the border of a sector.
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut state = self.0.0.lock();
        let (mut result, start) = (state.step(), index(offset));
        let mut end = start + data.len();
        if result.is_err() {
            end = start.max(state.rng.random_range(start..=end) / SECTOR * SECTOR);
        }
        let limit = state.files[self.1]
            .cached
            .len()
            .saturating_add(state.free_bytes());
        if end > limit {
            (result, end) = (Err(ErrorKind::StorageFull.into()), limit.max(start));
        }
        state.written += end - start;
        let file = &mut state.files[self.1];
        file.cached.resize(file.cached.len().max(end), 0);
        file.cached[start..end].copy_from_slice(&data[..end - start]);
        file.dirty.extend(start / SECTOR..end.div_ceil(SECTOR));
        result
    }

    /// A power cut undoes it.
    fn truncate(&self, len: u64) -> io::Result<()> {
        let mut state = self.0.0.lock();
        state.step()?;
        let file = &mut state.files[self.1];
        file.cached.truncate(index(len));
        file.dirty.retain(|it| it * SECTOR < index(len));
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.0.0.lock();
        let result = state.step();
        let State { rng, files, .. } = &mut *state;
        files[self.1].write_back(|| result.is_ok() || rng.random());
        result
    }

    fn stamp(&self) -> io::Result<FileStamp> {
        Ok(FileStamp::default())
    }
}
