//! Page-aligned buffers for direct I/O.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::slice;

use crate::Extent;

/// The alignment and size unit of direct I/O.
pub const PAGE: usize = 4096;

/// A growable, page-aligned byte buffer.
///
/// A buffer can be made from an `Extent`, which is a piece of the memory pool that a ring has
/// registered with io_uring. A write from that memory need not pin its pages. If the buffer
/// outgrows the extent, its bytes move to the heap.
///
/// Invariant: `len` does not exceed the size of the memory. Shrinking keeps the memory, so a reused
/// buffer needs no zeroing.
#[derive(Default)]
pub struct Pages {
    memory: Memory,
    len: usize,
}

enum Memory {
    Heap(Vec<Page>),
    /// The extent's length is its capacity.
    Registered(Extent),
}

impl Default for Memory {
    fn default() -> Self {
        Self::Heap(Vec::new())
    }
}

#[derive(Clone)]
#[repr(C, align(4096))]
struct Page([u8; PAGE]);

impl Pages {
    /// Returns pages with `len` zeros.
    #[must_use]
    pub fn zeroed(len: usize) -> Self {
        Self { memory: Memory::Heap(vec![Page([0; PAGE]); len.div_ceil(PAGE)]), len }
    }

    /// Appends bytes.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        let from = self.len;
        self.grow(from + bytes.len());
        self[from..].copy_from_slice(bytes);
    }

    /// Pads with zeros to a page boundary.
    pub fn pad(&mut self) {
        let from = self.len;
        self.grow(from.next_multiple_of(PAGE));
        self[from..].fill(0);
    }

    /// Shortens the buffer to at most `len` bytes.
    pub fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }

    /// Empties the buffer, keeping its allocation.
    pub const fn clear(&mut self) {
        self.len = 0;
    }

    /// The allocated size in bytes.
    #[must_use]
    pub const fn capacity(&self) -> usize {
        match &self.memory {
            Memory::Heap(pages) => pages.capacity() * PAGE,
            Memory::Registered(extent) => extent.capacity(),
        }
    }

    /// Whether the buffer is an extent. The pool is small, so such a buffer should be dropped after
    /// use, and not kept for reuse.
    #[must_use]
    pub const fn is_registered(&self) -> bool {
        matches!(self.memory, Memory::Registered(_))
    }

    /// Sets the length without zeroing. New bytes may hold stale data from earlier use.
    pub fn grow(&mut self, len: usize) {
        if self.is_registered() && len > self.capacity() {
            *self = Self::from(&self[..]);
        }
        if let Memory::Heap(pages) = &mut self.memory
            && len.div_ceil(PAGE) > pages.len()
        {
            pages.resize(len.div_ceil(PAGE), Page([0; PAGE]));
        }
        self.len = len;
    }
}

impl Deref for Pages {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.memory {
            // SAFETY: the pages are contiguous and initialised, and hold at least `len` bytes.
            Memory::Heap(pages) => unsafe {
                slice::from_raw_parts(pages.as_ptr().cast(), self.len)
            },
            Memory::Registered(extent) => &extent[..self.len],
        }
    }
}

impl DerefMut for Pages {
    fn deref_mut(&mut self) -> &mut [u8] {
        match &mut self.memory {
            // SAFETY: as above, and borrowed for writing as a whole.
            Memory::Heap(pages) => unsafe {
                slice::from_raw_parts_mut(pages.as_mut_ptr().cast(), self.len)
            },
            Memory::Registered(extent) => &mut extent[..self.len],
        }
    }
}

impl From<Extent> for Pages {
    fn from(mut extent: Extent) -> Self {
        let len = extent.len();
        extent.set_len(extent.capacity());
        Self { memory: Memory::Registered(extent), len }
    }
}

impl From<&[u8]> for Pages {
    fn from(bytes: &[u8]) -> Self {
        let mut pages = Self::default();
        pages.extend_from_slice(bytes);
        pages
    }
}

impl fmt::Debug for Pages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pages({} bytes)", self.len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alignment_and_contents_survive_growth_and_reuse() {
        let mut pages = Pages::default();
        let mut expected = Vec::new();
        for number in 0..2000_u32 {
            pages.extend_from_slice(&number.to_le_bytes());
            expected.extend(number.to_le_bytes());
            assert_eq!(pages.as_ptr() as usize % PAGE, 0);
        }
        assert_eq!(&pages[..], &expected[..]);
        pages.clear();
        pages.extend_from_slice(b"short");
        pages.pad();
        assert_eq!(pages.len(), PAGE);
        assert!(pages.starts_with(b"short") && pages[5..].iter().all(|byte| *byte == 0));
        pages.truncate(2);
        assert_eq!(&pages[..], b"sh");
    }

    #[test]
    fn pages_that_outgrow_their_extent_move_to_the_heap() {
        let pool = crate::RegisteredPool::new(16 * PAGE);
        let mut pages = Pages::from(pool.allocate(PAGE).expect("an extent"));
        pages.extend_from_slice(&[1; PAGE]);
        assert!(pages.is_registered());
        pages.extend_from_slice(&[2]);
        assert_eq!((pool.usage().used, &pages[PAGE - 1..]), (0, &[1, 2][..]));
    }
}
