//! The approximate size of a record in ten bits, so that the index needs no extra memory for the size of the history.

/// What the file stores for a record besides its content: the revision and bolt's element header.
const OVERHEAD_BYTES: usize = 33;
const MANTISSA_BITS: u32 = 6;

/// A floating-point number. It is rounded up by at most 3%.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct StoredSize(pub(super) u16);

impl StoredSize {
    pub(super) const BITS: u32 = 10;
    /// The leading bit of the mantissa, which is not stored.
    const LEADING: u64 = 1 << (MANTISSA_BITS - 1);

    pub(crate) fn of_record(record_bytes: usize) -> StoredSize {
        let bytes = (record_bytes + OVERHEAD_BYTES) as u64;
        let exponent = bytes.ilog2() + 1 - MANTISSA_BITS;
        // A mantissa that is rounded up to the next power of two carries into the exponent.
        let mantissa = bytes.div_ceil(1 << exponent) - Self::LEADING;
        StoredSize((u64::from(exponent) * Self::LEADING + mantissa) as u16)
    }

    /// The smallest possible sum for records with this total length.
    pub(super) fn lower_bound(records: usize, record_bytes: u64) -> u64 {
        record_bytes + (records * OVERHEAD_BYTES) as u64
    }

    /// The largest possible one.
    pub(super) fn upper_bound(records: usize, record_bytes: u64) -> u64 {
        let bytes = Self::lower_bound(records, record_bytes);
        bytes + bytes / Self::LEADING
    }

    pub(crate) fn bytes(self) -> u64 {
        let bits = u64::from(self.0);
        (Self::LEADING + bits % Self::LEADING) << (bits / Self::LEADING)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_up_slightly() {
        for record in (0..10_000).chain([1 << 20, u32::MAX as usize]) {
            let (size, exact) = (StoredSize::of_record(record), (record + OVERHEAD_BYTES) as u64);
            assert!((exact..=exact + exact / 32).contains(&size.bytes()), "{record}");
            assert!(size.0 < 1 << StoredSize::BITS);
        }
    }
}
