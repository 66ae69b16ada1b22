//! The sums from which the checksums of IP, TCP, UDP and ICMP are made (RFC 1071). A checksum is the complement of a
//! sum.

/// Returns the ones' complement sum of the 16-bit words in some bytes.
#[must_use]
pub fn sum(bytes: &[u8]) -> u16 {
    // The sum does not depend on the order or the size of the words. The compiler vectorizes this form.
    let (words, rest) = bytes.as_chunks::<4>();
    let mut last = [0; 4];
    last[..rest.len()].copy_from_slice(rest);
    let value = |word: &[u8; 4]| u64::from(u32::from_le_bytes(*word));
    let total = words
        .iter()
        .map(value)
        .fold(value(&last), u64::wrapping_add);
    fold(total).swap_bytes()
}

/// Adds sums.
pub(crate) fn add<const N: usize>(sums: [u16; N]) -> u16 {
    fold(sums.into_iter().map(u64::from).sum())
}

/// Returns the checksum for a sum. It is never 0, which means "no checksum" in UDP.
pub(crate) fn finish(sum: u16) -> u16 {
    if sum == u16::MAX { sum } else { !sum }
}

fn fold(mut total: u64) -> u16 {
    loop {
        match u16::try_from(total) {
            Ok(sum) => return sum,
            Err(_) => total = (total & 0xffff) + (total >> 16),
        }
    }
}
